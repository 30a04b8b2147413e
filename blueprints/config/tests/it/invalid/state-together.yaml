apiVersion: castrum/v1
name: demo
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent }
state:
  url: gs://our-clusters/demo
  region: eu-central-1
  endpoint: http://store.example.org
  lease: 1s
