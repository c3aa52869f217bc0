{{- $class := .Values.storageClass }}
{{- if $class.name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $class.name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote $class.default }}
provisioner: csnap
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/fstype: {{ quote $class.fsType }}
  {{- range $key, $value := $class.parameters }}
  {{- /* Without toJson, Helm prints a million as 1e+06. */}}
  {{ $key }}: {{ toJson $value | trimAll "\"" | quote }}
  {{- end }}
{{- end }}
{{- if include "csnap.snapshots" . }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: csnap
  annotations:
    # Each driver has its own default.
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: csnap
deletionPolicy: Delete
{{- end }}
{{- if include "csnap.groupSnapshots" . }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: csnap
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "true"
driver: csnap
deletionPolicy: Delete
{{- end }}
