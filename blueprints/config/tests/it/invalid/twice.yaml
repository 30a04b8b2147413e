apiVersion: castrum/v1
name: demo
name: other
sites: { here: { provider: local, provider: sim } }
groups:
  masters: { role: master, count: 3 }
  workers: { role: agent }
  masters: { role: agent }
