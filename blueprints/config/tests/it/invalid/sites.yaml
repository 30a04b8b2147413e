apiVersion: castrum/v1
name: demo
sites:
  north: { provider: local }
  south: { provider: ssh }
  west: { provider: sim }
groups:
  masters: { role: master, count: 1, site: nroth }
  workers: { role: agent, count: 3 }
  rack: { role: agent, site: south }
  other: { role: agent, site: south, count: 3, machines: [{ address: 10.0.0.1 }, { address: 10.0.0.1 }] }
  third:
    role: agent
    site: north
    machines:
      - { address: 10.0.0.9 }
      - { user: root }
      - { address: -oProxyCommand=touch, port: 70000, hostKey: AAAA, privateAddress: 10.1.0 }
