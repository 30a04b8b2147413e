# The cluster of the Kubernetes test of `make test-vm`.
apiVersion: castrum/v1
name: limits

sites:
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

# On a slow host, an emulated machine cannot keep up with the control plane. tests/suites/vm/mod.rs fills in the placeholders.
groups:
  masters: { role: master, site: office, machines: ["@SSH_HOST@"] }
  agents:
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

software:
  db: { chart: castrum/postgresql, timeout: 20m }

timeouts: { boot: 20m, ready: 20m, heartbeat: 5m, check: 3m }
stack:
  name: kubernetes
  settings:
    admin-router: { enabled: false }
    alertmanager: { enabled: false }
    ingress: { enabled: false }
    log-server: { enabled: false }
    node-exporter: { enabled: false }
    pod-network: { backend: wireguard }
    prometheus: { enabled: false }
