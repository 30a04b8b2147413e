apiVersion: castrum/v1
name: demo
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent }
state:
  plaec: s3://our-clusters/demo
  url: ftp://our-clusters/demo
  endpoint: https://me:secret@store.example.org
  lease: soon
