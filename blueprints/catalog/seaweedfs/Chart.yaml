apiVersion: v2
name: seaweedfs
description: SeaweedFS, an S3 object store that keeps every object on two nodes
version: 1.0.0
appVersion: "4.18"
keywords: [s3, object-storage, bucket]
