apiVersion: castrum/v1
name: demo
sites: { here: { provider: local } }
groups:
  old: { role: master, count: 3 }
  new: { role: master, count: 3 }
  workers: { role: agent }
