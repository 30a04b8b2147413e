# yaml-language-server: $schema=../schema/blueprint.schema.json

# Powered-off physical servers. Castrum starts each through its BMC and installs Debian on its empty disk. Run it as root
# on a machine in the servers' network, with the BMC password in `BMC_PASSWORD`.
apiVersion: castrum/v1
name: rack

sites:
  rack:
    provider: metal
    settings:
      # This machine's interface on the servers' network.
      interface: eno1
      # The network has a DHCP server already. Otherwise, use `server`.
      dhcp: proxy

groups:
  masters:
    role: master
    machines:
      # Redfish and PXE.
      - name: r1-u01
        settings:
          bmc:
            url: https://10.0.1.1/redfish/v1/Systems/1
            username: admin
            password: env:BMC_PASSWORD
            certificateSha256: 5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8
          bootMac: "52:54:00:12:34:01"
          network: { address: 10.90.0.11/24, gateway: 10.90.0.1, dns: [10.90.0.1] }
  agents:
    role: agent
    machines:
      # IPMI and PXE, with an address that the DHCP server reserves for the host. IPMI boots with UEFI unless
      # `firmware` is `bios`.
      - name: r1-u02
        settings:
          bmc: { url: "ipmi://10.0.1.2", username: admin, password: "env:BMC_PASSWORD" }
          bootMac: "52:54:00:12:34:02"
          rootDisk: { rotational: false, minSizeGiB: 200 }
      # Redfish virtual media, which needs no DHCP. The node uses a VLAN on a bond.
      - name: r1-u03
        settings:
          bmc: { url: "https://bmc3.example.org", username: admin, password: "env:BMC_PASSWORD" }
          bootMac: "52:54:00:12:34:03"
          boot: virtual-media
          firmware: uefi
          rootDisk: { serial: S4EWNX0R123456 }
          network:
            address: 10.90.20.13/24
            gateway: 10.90.20.1
            dns: [10.90.20.1]
            vlan: 20
            bond: { macs: ["52:54:00:12:34:03", "52:54:00:12:35:03"], mode: active-backup }
          eraseOnDestroy: true
