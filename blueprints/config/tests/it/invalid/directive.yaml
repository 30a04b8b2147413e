%YAML 1.2
---
name: other
