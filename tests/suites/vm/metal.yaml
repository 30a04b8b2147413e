# The cluster of `make demo-metal`. demo.sh fills in the placeholders.
apiVersion: castrum/v1
name: demo-metal

sites:
  rack:
    provider: metal
    settings: { interface: br0, dhcp: server, stateDir: "@TESTBED@/metal" }

groups:
  masters:
    role: master
    machines:
      - name: r1
        settings:
          bmc:
            url: https://127.0.0.1:8443/redfish/v1/Systems/00000000-0000-4000-8000-000000000001
            username: admin
            password: env:BMC_PASSWORD
            certificateSha256: "@CERTIFICATE@"
          bootMac: "52:54:00:90:00:01"
          network: { address: 10.90.0.11/24, gateway: 10.90.0.1 }
  agents:
    role: agent
    machines:
      - name: r2
        settings:
          bmc: { url: "ipmi://127.0.0.1:6232", username: admin, password: "env:BMC_PASSWORD", cipherSuite: 3 }
          bootMac: "52:54:00:90:00:02"
          firmware: bios
          network: { address: 10.90.0.12/24, gateway: 10.90.0.1 }

# Emulated machines are slow.
timeouts: { boot: 20m, ready: 20m, heartbeat: 5m, check: 3m }
stack: { name: ./stack }
