apiVersion: v2
name: gcp-pd-csi-driver
description: Persistent volumes on Compute Engine disks
version: 1.0.0
appVersion: "1.26.0"
keywords: [gcp, cloud, csi, storage]
