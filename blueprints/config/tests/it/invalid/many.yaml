apiVersion: castrum/v2
nmae: demo
sites:
  here: { provider: local, setings: {} }
groups:
  masters:
    role: mastr
    cuont: 3
    size: { cpu: 2, memory: 4GB, disk: 20 }
  Workers:
    role: agent
    count: "3"
    zones: a
    open_ports: [8080, 99999/tcp, 53/sctp]
    labels: { tier: 1, on: "yes", castrum-cluster: x }
    cpus: 2
  agents:
    - role: agent
rollout: { maxUnavailable: 0, minReady: ~ }
timeouts: { boot: 5 minutes, ready: 25h }
stack: kubernetes
access:
  authorizedKeys:
    - ssh-dss AAAA
extra: [1, 2]
