apiVersion: apps/v1
kind: Deployment
metadata:
  name: csnap-controller
  namespace: {{ .Release.Namespace }}
  labels: &labels {app.kubernetes.io/name: csnap, app.kubernetes.io/component: controller}
spec:
  replicas: {{ .Values.controller.replicas }}
  # A rolling update would wait for a free node.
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
      affinity:
        # The kubelet sets this label once the driver runs on its node.
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: csnap/available, operator: Exists}]}]
        # The sidecars elect their leader by host name, which two pods on one host's network would share.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: *labels}}
      # Leaves a lost node sooner than the default of 5 minutes. Mounting needs no controller meanwhile.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        {{- range .Values.controller.tolerations }}
        - {{ toJson . }}
        {{- end }}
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
          {{- include "csnap.sidecar" (dict "values" .Values "name" "provisioner") | nindent 10 }}
        - name: resizer
          args:
            {{- include "csnap.controllerFlags" . | nindent 12 }}
            # Volumes grow while in use, so the resizer need not watch every pod.
            - --handle-volume-inuse-error=false
          {{- include "csnap.sidecar" (dict "values" .Values "name" "resizer") | nindent 10 }}
        {{- if include "csnap.snapshots" . }}
        - name: snapshotter
          args:
            {{- include "csnap.controllerFlags" . | nindent 12 }}
            - --extra-create-metadata
            {{- if include "csnap.groupSnapshots" . }}
            - --feature-gates=CSIVolumeGroupSnapshot=true
            {{- end }}
          {{- include "csnap.sidecar" (dict "values" .Values "name" "snapshotter") | nindent 10 }}
        {{- end }}
      volumes:
        {{- include "csnap.hostVolumes" . | nindent 8 }}
        - {name: socket, emptyDir: {}}
