apiVersion: castrum/v1
name: demo
sites: { here: { provider: local } }
groups: { masters: { role: master } }
limits: { settle: 1m }
rollout: { agentsAtOnce: 2, depotSeeds: 1 }
state: { place: "s3://our-clusters/demo" }
