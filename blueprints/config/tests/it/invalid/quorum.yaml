apiVersion: castrum/v1
name: demo
sites: { here: { provider: local } }
groups:
  masters: { role: master, count: 4 }
