# The cluster of the Kubernetes test of `make test-vm`.
apiVersion: castrum/v1
name: limits

sites:
  office: { provider: ssh }
  kvm:
    provider: libvirt
    settings: { bridge: br0, cidr: 10.90.0.0/24, gateway: 10.90.0.1, dns: [10.90.0.1], addresses: 10.90.0.100-10.90.0.149 }

# On a slow host, an emulated machine cannot keep up with the control plane. tests/e2e/vm.rs fills in the placeholder.
groups:
  masters: { role: master, site: office, machines: ["@SSH_HOST@"] }
  agents: { role: agent, site: kvm, count: 1, size: { cpus: 1, memory: 2GiB, disk: 16GiB } }

timeouts: { boot: 20m, ready: 20m, heartbeat: 5m, check: 3m }
stack:
  name: kubernetes
  settings:
    admin-router: { enabled: false }
    alertmanager: { enabled: false }
    ingress: { enabled: false }
    local-volumes: { enabled: false }
    log-server: { enabled: false }
    node-exporter: { enabled: false }
    prometheus: { enabled: false }
    registry: { enabled: false }
    registry-mirror: { enabled: false }
