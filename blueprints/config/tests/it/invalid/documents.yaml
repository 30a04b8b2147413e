apiVersion: castrum/v1
name: demo
---
name: other
