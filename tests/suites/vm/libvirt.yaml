# The cluster of `make demo-libvirt` and of the libvirt test of `make test-vm`.
apiVersion: castrum/v1
name: demo-libvirt

sites:
  kvm: { provider: libvirt, settings: { cidr: 10.80.0.0/24 } }

groups:
  masters: { role: master, count: 1, size: { cpus: 1, memory: 2GiB, disk: 8GiB } }
  agents: { role: agent, count: 1, size: { cpus: 1, memory: 1536MiB, disk: 8GiB } }

# Emulated machines are slow.
timeouts: { boot: 20m, ready: 20m, heartbeat: 5m, check: 3m }
stack: { name: ./stack }
