apiVersion: castrum/v1
name: demo
sites: { here: { provider: local } }
groups:
  masters: { role: master, count: 3 }
  workers: { role: agent }
access:
  authorizedKeys:
    - "-----BEGIN OPENSSH PRIVATE KEY-----"
