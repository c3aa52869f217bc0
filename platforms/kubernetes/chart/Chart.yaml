apiVersion: v2
name: csnap
description: The CSI driver of csnap, for hosts that already belong to a csnap cluster
version: 0.5.0
