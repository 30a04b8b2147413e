# yaml-language-server: $schema=../schema/blueprint.schema.json

# Two simulated sites, for previewing the plans of a larger cluster without creating anything.
apiVersion: castrum/v1
name: rehearsal

sites:
  north: { provider: sim, settings: { seed: 1 } }
  south: { provider: sim, settings: { seed: 2 } }

groups:
  masters:
    role: master
    site: north
    count: 5
    size: { cpus: 4, memory: 8GiB, disk: 40GiB }
    zones: [a, b, c]
  workers:
    role: agent
    site: north
    count: 60
    size: { cpus: 8, memory: 32GiB, disk: 100GiB }
    zones: [a, b, c]
    labels: { tier: gold }
  storage:
    role: agent
    site: south
    count: 12
    disks:
      - { size: 2TiB, mount: /data/fast }
      - { size: 8TiB, mount: /data/slow }
    labels: { disk: large }
  edge:
    role: public-agent
    site: south
    count: 3
    openPorts: [8080/tcp, 4433/udp]

stack:
  name: kubernetes
  settings:
    prometheus: { retention: 7d }

rollout:
  maxUnavailable: 20

timeouts:
  boot: 10m
