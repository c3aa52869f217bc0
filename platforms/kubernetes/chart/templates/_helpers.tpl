{{/* Each of these two is empty unless the cluster has the CRDs, in the version that the snapshotter watches. */}}
{{- define "csnap.snapshots" -}}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}true{{ end -}}
{{- end }}

{{- define "csnap.groupSnapshots" -}}
{{- if .Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1" }}{{ include "csnap.snapshots" . }}{{ end -}}
{{- end }}

{{/* The pod settings of both roles. */}}
{{- define "csnap.pod" -}}
hostNetwork: true
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.nodeSelector | toJson }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
# SELinux denies ordinary containers the host's sockets.
securityContext: {seLinuxOptions: {type: spc_t}}
{{- end }}

{{/* The driver's container. It ends with its mounts, so that a role can add more. */}}
{{- define "csnap.driver" -}}
image: {{ required "no image is set: build platforms/kubernetes/Containerfile, push it, and pass --set image=NAME:TAG" .Values.image | quote }}
args: [--endpoint, "unix:///csi/csi.sock", --node-id, $(NODE_NAME)]
env:
  - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
resources: {{ toJson .Values.resources.driver }}
{{- range list "livenessProbe" "readinessProbe" }}
{{ . }}: {exec: {command: [csnap-csi, --probe, --endpoint, "unix:///csi/csi.sock"]}, periodSeconds: 30, timeoutSeconds: 30, failureThreshold: 4}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  - {name: socket, mountPath: /csi}
  - {name: run, mountPath: /run/csnap}
  - {name: config, mountPath: /etc/csnap, readOnly: true}
  - {name: empty, mountPath: /etc/csnap/repos, readOnly: true}
  - {name: no-keys, mountPath: /etc/csnap/keys, readOnly: true}
  {{- with .Values.poolDir }}
  - {name: pool, mountPath: {{ quote . }}, mountPropagation: HostToContainer, readOnly: {{ eq (clean .) "/etc/ceph" }}}
  {{- end }}
  {{- range $index, $dir := .Values.furtherPoolDirs }}
  - {name: pool-{{ $index }}, mountPath: {{ quote $dir }}, mountPropagation: HostToContainer, readOnly: {{ eq (clean $dir) "/etc/ceph" }}}
  {{- end }}
{{- end }}

{{- define "csnap.hostVolumes" -}}
- {name: run, hostPath: {path: /run/csnap, type: Directory}}
- {name: config, hostPath: {path: /etc/csnap, type: Directory}}
# It covers the keys of the backup repositories. It lies below them so that the kubelet creates the mount point too.
- {name: empty, hostPath: {path: /etc/csnap/repos/.empty, type: DirectoryOrCreate}}
# The same for the master keys of encrypted volumes.
- {name: no-keys, hostPath: {path: /etc/csnap/keys/.empty, type: DirectoryOrCreate}}
{{- with .Values.poolDir }}
- {name: pool, hostPath: {path: {{ quote . }}, type: Directory}}
{{- end }}
{{- range $index, $dir := .Values.furtherPoolDirs }}
- {name: pool-{{ $index }}, hostPath: {path: {{ quote $dir }}, type: Directory}}
{{- end }}
{{- end }}

{{/* A sidecar's container, given the values and its name. It too ends with its mounts. */}}
{{- define "csnap.sidecar" -}}
image: {{ index .values.sidecars .name | quote }}
securityContext: {runAsUser: 0, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
resources: {{ toJson .values.resources.sidecars }}
volumeMounts:
  - {name: socket, mountPath: /csi}
{{- end }}

{{- define "csnap.controllerFlags" -}}
- --csi-address=/csi/csi.sock
- --leader-election
- --timeout=2m
- --retry-interval-max=30s
{{- end }}
