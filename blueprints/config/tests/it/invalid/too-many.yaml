apiVersion: castrum/v1
name: demo
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 9 }
  a: { role: agent, count: 60000 }
  b: { role: agent, count: 60000 }
  c: { role: agent, count: 100001 }
