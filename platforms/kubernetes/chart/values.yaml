# Required: the image that you built from the Containerfile, with its tag.
image: ""
# For a private registry, such as [{name: my-secret}].
imagePullSecrets: []

# The hosts' directory through which csnap reaches the pool: the pool's own on a shared file system, or /etc/ceph for a pool in Ceph.
# A replicated pool needs none.
poolDir: ""
# The same for the further pools of the cluster.
furtherPoolDirs: []

# The kubelet's --root-dir.
kubeletDir: /var/lib/kubelet

# The labels of the nodes that run csnap, if not all do. Pods with csnap volumes then need the same selector.
nodeSelector: {}

storageClass:
  # An empty name creates no class.
  name: csnap
  default: false
  # ext4 or xfs.
  fsType: ext4
  # Any of pool, layout, chunk, iops and bandwidth.
  parameters: {}

sidecars:
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
