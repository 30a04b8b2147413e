apiVersion: v2
name: aws-cloud-controller-manager
description: Gives LoadBalancer Services an AWS load balancer, in place of the built-in one
version: 0.0.11
appVersion: "1.34.0"
keywords: [aws, cloud, load-balancer]
