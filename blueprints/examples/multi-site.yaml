# yaml-language-server: $schema=../schema/blueprint.schema.json

# One cluster on three providers. The virtual machines and the servers share the network 10.90.0.0/24, and its gateway
# routes to the existing hosts. Run it as root on the hypervisor, with the BMC password in `BMC_PASSWORD`.
apiVersion: castrum/v1
name: mixed

sites:
  kvm:
    provider: libvirt
    settings:
      # Other sites cannot reach a NAT network, so use an existing bridge.
      bridge: br0
      cidr: 10.90.0.0/24
      gateway: 10.90.0.1
      dns: [10.90.0.1]
      # No other site may use these addresses.
      addresses: 10.90.0.100-10.90.0.149
  rack:
    provider: metal
    settings: { interface: br0, dhcp: proxy }
  office:
    provider: ssh
    # The network of the host that is listed by name. Needed only if another site has firewalls, as on `aws`.
    nodeRanges: [10.30.0.0/24]

groups:
  masters: { role: master, site: kvm, count: 3, size: { cpus: 2, memory: 4GiB, disk: 20GiB } }
  servers:
    role: agent
    site: rack
    machines:
      - name: r1-u01
        settings:
          bmc: { url: "ipmi://10.0.1.1", username: admin, password: "env:BMC_PASSWORD" }
          bootMac: "52:54:00:12:34:01"
          network: { address: 10.90.0.11/24, gateway: 10.90.0.1, dns: [10.90.0.1] }
  existing:
    role: agent
    site: office
    machines:
      - { address: 10.30.0.21, user: root }
      - { address: worker-two.example.org, user: root }

stack: { name: kubernetes }
