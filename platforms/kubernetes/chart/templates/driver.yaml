apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csnap
spec:
  # csnap itself admits one writer and fences a lost node. A VolumeAttachment would only tie the volume to that node for longer.
  attachRequired: false
  fsGroupPolicy: File
