apiVersion: v2
name: azure-disk-csi-driver
description: Persistent volumes on Azure managed disks
version: 1.0.0
appVersion: "1.34.5"
keywords: [azure, cloud, csi, storage]
