# An amd64 master on an existing host, and an emulated arm64 agent. tests/suites/platforms/arm64.rs fills in the placeholder.
apiVersion: castrum/v1
name: arm64

sites:
  office: { provider: ssh }
  kvm:
    provider: libvirt
    settings: { bridge: br0, cidr: 10.90.0.0/24, gateway: 10.90.0.1, addresses: 10.90.0.100-10.90.0.149 }

groups:
  masters: { role: master, site: office, machines: ["@SSH_HOST@"] }
  agents: { role: agent, site: kvm, count: 1, architecture: arm64, size: { cpus: 1, memory: 2GiB, disk: 8GiB } }

# Emulated machines are slow. The heartbeat timeout is shorter than a reboot.
timeouts: { boot: 20m, ready: 20m, heartbeat: 1m, check: 3m }
rollout: { minReady: 2s }
stack: { name: ./stack }
