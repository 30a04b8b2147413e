apiVersion: v2
name: azure-cloud-controller-manager
description: Gives LoadBalancer Services an Azure load balancer, in place of the built-in one
version: 1.0.0
appVersion: "1.34.9"
keywords: [azure, cloud, load-balancer]
