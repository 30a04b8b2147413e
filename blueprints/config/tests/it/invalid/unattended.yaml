apiVersion: castrum/v1
name: demo
sites: { here: { provider: local } }
groups:
  masters: { role: master, autoscale: { max: 3 } }
  counted: { role: agent, count: 2, autoscale: { max: 5 } }
  inverted: { role: agent, autoscale: { min: 4, max: 2 } }
  endless: { role: agent, autoscale: { min: 1 } }
watch:
  osUpdates: { schedule: sunday }
  onMasters: { credentials: { LD_PRELOAD: "file:a.so" } }
