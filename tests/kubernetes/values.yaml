# The chart's values in the lab. `assemble` builds these images.
image: lab.invalid/csnap-csi:1
sidecars:
  registrar: lab.invalid/sidecar:1
  provisioner: lab.invalid/sidecar:1
  resizer: lab.invalid/sidecar:1
  snapshotter: lab.invalid/sidecar:1
