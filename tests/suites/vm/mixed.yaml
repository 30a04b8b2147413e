# The cluster of the second test of `make test-vm`. tests/suites/vm/mod.rs fills in the placeholders.
apiVersion: castrum/v1
name: mixed

sites:
  kvm:
    provider: libvirt
    settings: { bridge: br1, cidr: 10.91.0.0/24, gateway: 10.91.0.1, addresses: 10.91.0.100-10.91.0.149 }
  office: { provider: ssh }
  rack:
    provider: metal
    settings:
      interface: br0
      dhcp: proxy
      stateDir: "@TESTBED@/metal"
      imager: "@TESTBED@/image"
      stageTimeout: 15m
      bootTimeout: 20m

groups:
  masters: { role: master, site: kvm, count: 1, size: { cpus: 1, memory: 2GiB, disk: 8GiB } }
  existing: { role: agent, site: office, machines: ["@SSH_HOST@"] }
  servers:
    role: agent
    site: rack
    machines:
      - name: r1
        settings:
          bmc:
            url: https://127.0.0.1:8443/redfish/v1/Systems/00000000-0000-4000-8000-000000000001
            username: admin
            password: env:BMC_PASSWORD
            certificateSha256: "@CERTIFICATE@"
          bootMac: "52:54:00:90:00:01"
          firmware: uefi
      - name: r2
        settings:
          bmc:
            url: https://127.0.0.1:8443/redfish/v1/Systems/00000000-0000-4000-8000-000000000002
            username: admin
            password: env:BMC_PASSWORD
            certificateSha256: "@CERTIFICATE@"
          bootMac: "52:54:00:90:00:02"
          boot: virtual-media
          firmware: uefi
          network:
            address: 10.90.0.12/24
            gateway: 10.90.0.1
            bond: { macs: ["52:54:00:90:00:02", "52:54:00:90:01:02"], mode: active-backup }
      - name: r3
        settings:
          bmc: { url: "ipmi://127.0.0.1:6233", username: admin, password: "env:BMC_PASSWORD", cipherSuite: 3 }
          bootMac: "52:54:00:90:00:03"
          firmware: bios
          rootDisk: { serial: r3-1 }
          network: { address: 10.90.0.13/24, gateway: 10.90.0.1 }

# Emulated machines are slow.
timeouts: { boot: 20m, ready: 20m, heartbeat: 5m, check: 3m }
stack: { name: ./stack }
