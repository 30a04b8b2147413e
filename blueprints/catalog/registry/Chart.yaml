apiVersion: v2
name: registry
description: An OCI registry for container images, Helm charts and other artifacts
version: 1.0.0
appVersion: "2.8"
keywords: [docker, oci, images, artifacts]
