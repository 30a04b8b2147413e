apiVersion: v2
name: aws-ebs-csi-driver
description: Persistent volumes on Amazon EBS
version: 2.64.0
appVersion: "1.64.0"
keywords: [aws, cloud, csi, storage]
