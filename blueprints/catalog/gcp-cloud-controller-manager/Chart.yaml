apiVersion: v2
name: gcp-cloud-controller-manager
description: Gives LoadBalancer Services a Google Cloud load balancer, in place of the built-in one
version: 1.0.0
appVersion: "34.2.0"
keywords: [gcp, cloud, load-balancer]
