apiVersion: apps/v1
kind: Deployment
metadata:
  name: csnap-controller
  namespace: {{ .Release.Namespace }}
  labels: &labels {app.kubernetes.io/name: csnap, app.kubernetes.io/component: controller}
spec:
  # The sidecars elect their leader by host name, which two pods on one host's network would share.
  strategy: {type: Recreate}
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      {{- include "csnap.pod" . | nindent 6 }}
      serviceAccountName: csnap-controller
      priorityClassName: system-cluster-critical
      # Leaves a lost node sooner than the default of 5 minutes. Mounting needs no controller meanwhile.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      containers:
        - name: driver
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # The sockets, the node's key and the pool belong to the host's user csnap.
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}
          {{- include "csnap.driver" . | nindent 10 }}
        - name: provisioner
          args:
            {{- include "csnap.controllerFlags" . | nindent 12 }}
            - --extra-create-metadata
          {{- include "csnap.sidecar" .Values.sidecars.provisioner | nindent 10 }}
        - name: resizer
          args:
            {{- include "csnap.controllerFlags" . | nindent 12 }}
            # Volumes grow while in use, so the resizer need not watch every pod.
            - --handle-volume-inuse-error=false
          {{- include "csnap.sidecar" .Values.sidecars.resizer | nindent 10 }}
        {{- if include "csnap.snapshots" . }}
        - name: snapshotter
          args:
            {{- include "csnap.controllerFlags" . | nindent 12 }}
            - --extra-create-metadata
            {{- if include "csnap.groupSnapshots" . }}
            - --feature-gates=CSIVolumeGroupSnapshot=true
            {{- end }}
          {{- include "csnap.sidecar" .Values.sidecars.snapshotter | nindent 10 }}
        {{- end }}
      volumes:
        {{- include "csnap.hostVolumes" . | nindent 8 }}
        - {name: socket, emptyDir: {}}
