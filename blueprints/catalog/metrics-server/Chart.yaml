apiVersion: v2
name: metrics-server
description: Upstream's server for `kubectl top` and autoscalers, in place of the built-in one
version: 3.13.1
appVersion: "0.8.1"
keywords: [metrics, autoscaling]
