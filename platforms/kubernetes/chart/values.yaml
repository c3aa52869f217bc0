# Required: the image that you built from the Containerfile, with its tag.
image: ""
# For a private registry, such as [{name: my-secret}].
imagePullSecrets: []

# The hosts' directory through which csnap reaches the pool: the pool's own on a shared file system, or /etc/ceph for a pool in Ceph.
# A replicated pool needs none.
poolDir: ""
# The same for the further pools of the cluster.
furtherPoolDirs: []

# The kubelet's --root-dir. For MicroK8s it is /var/snap/microk8s/common/var/lib/kubelet.
kubeletDir: /var/lib/kubelet

# The labels of the nodes that run csnap, if not all do. On the others, the driver's pod would wait for ever.
nodeSelector: {}

controller:
  # Each needs a node of its own. One works, and the others take over from it.
  replicas: 2
  # In addition to those for a lost node.
  tolerations: []

node:
  tolerations: [{operator: Exists}]

# Of each container.
resources:
  driver: {requests: {cpu: 10m, memory: 32Mi}}
  sidecars: {requests: {cpu: 10m, memory: 32Mi}}

storageClass:
  # An empty name creates no class.
  name: csnap
  default: false
  # Delete or Retain. Kubernetes refuses to change it in an existing class.
  reclaimPolicy: Delete
  # ext4 or xfs.
  fsType: ext4
  # Any of pool, layout, chunk, iops and bandwidth.
  parameters: {}

sidecars:
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
