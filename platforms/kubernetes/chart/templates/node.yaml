{{- $kubelet := clean .Values.kubeletDir -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: csnap-node
  namespace: {{ .Release.Namespace }}
  labels: &labels {app.kubernetes.io/name: csnap, app.kubernetes.io/component: node}
spec:
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      {{- include "csnap.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations: {{ toJson .Values.node.tolerations }}
      containers:
        - name: driver
          securityContext: {privileged: true}
          {{- include "csnap.driver" . | nindent 10 }}
            - {name: dev, mountPath: /dev}
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
          # The default path is in /dev, which is the host's here.
          terminationMessagePath: /tmp/termination-log
        - name: registrar
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $kubelet }}/plugins/csnap/csi.sock
          {{- include "csnap.sidecar" (dict "values" .Values "name" "registrar") | nindent 10 }}
            - {name: registration, mountPath: /registration}
      volumes:
        {{- include "csnap.hostVolumes" . | nindent 8 }}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ quote $kubelet }}, type: Directory}}
        - {name: socket, hostPath: {path: "{{ $kubelet }}/plugins/csnap", type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: "{{ $kubelet }}/plugins_registry", type: Directory}}
