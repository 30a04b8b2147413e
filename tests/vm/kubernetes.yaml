# The cluster of the Kubernetes test of `make test-vm`.
apiVersion: castrum/v1
name: single

sites:
  kvm: { provider: libvirt, settings: { cidr: 10.80.0.0/24 } }

groups:
  masters: { role: master, count: 1, schedulable: true, size: { cpus: 2, memory: 4GiB, disk: 16GiB } }

# The machine is emulated, so it is slow and runs no optional component.
timeouts: { boot: 20m, ready: 20m, heartbeat: 5m, check: 3m }
stack:
  name: kubernetes
  settings:
    admin-router: { enabled: false }
    alertmanager: { enabled: false }
    ingress: { enabled: false }
    # An emulated machine can miss the deadline for renewing a lease.
    kube-controller-manager: { extraArgs: { leader-elect: false } }
    kube-scheduler: { extraArgs: { leader-elect: false } }
    local-volumes: { enabled: false }
    log-server: { enabled: false }
    node-exporter: { enabled: false }
    prometheus: { enabled: false }
    registry: { enabled: false }
    registry-mirror: { enabled: false }
