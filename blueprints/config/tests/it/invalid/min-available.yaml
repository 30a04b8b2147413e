apiVersion: castrum/v1
name: demo
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 3 }
  edges: { role: public-agent, count: 2 }
rollout: { minReady: soon, minAvailable: 2 }
