apiVersion: v2
name: app
description: Runs your container image as a service, with replicas, secrets, a volume and a public host name
version: 1.0.0
keywords: [service, web, deployment, container]
