apiVersion: v2
name: openstack-cinder-csi-driver
description: Persistent volumes on OpenStack Cinder
version: 1.0.0
appVersion: "1.34.1"
keywords: [openstack, cloud, csi, storage]
