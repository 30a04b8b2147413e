apiVersion: castrum/v1
name: demo
sites: { here: { provider: local } }
groups:
  workers: { role: agent, count: 3 }
