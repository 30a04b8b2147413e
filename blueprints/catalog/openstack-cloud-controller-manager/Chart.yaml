apiVersion: v2
name: openstack-cloud-controller-manager
description: Gives LoadBalancer Services an Octavia load balancer, in place of the built-in one
version: 2.34.2
appVersion: "1.34.1"
keywords: [openstack, cloud, load-balancer]
