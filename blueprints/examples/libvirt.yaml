# yaml-language-server: $schema=../schema/blueprint.schema.json

# A cluster of virtual machines on this host, in a NAT network that Castrum creates.
apiVersion: castrum/v1
name: demo

sites:
  kvm:
    provider: libvirt
    settings:
      uri: qemu:///system
      # An existing storage pool. `virsh pool-list` shows the pools.
      pool: default

groups:
  masters: { role: master, count: 1, size: { cpus: 2, memory: 4GiB, disk: 20GiB } }
  agents:
    role: agent
    count: 1
    size: { cpus: 2, memory: 2GiB, disk: 20GiB }
    disks: [{ size: 10GiB, mount: /srv }]

stack: { name: kubernetes }

# Without KVM, the machines are emulated and start much more slowly.
timeouts: { boot: 15m, ready: 10m }
