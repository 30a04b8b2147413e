category: networking
description: Serves the APIs of Prometheus and Alertmanager to operators with an admin certificate.
roles: [master]
enabledBy: enabled
source:
  deb:
    release: trixie
    packages: [haproxy]
    keep: [usr/sbin/haproxy]
account: castrum-admin-router
ports:
  - {number: 8443, protocol: tcp, from: outside, purpose: "admin router, with mutual TLS"}
requirements: {cpus: 0.05, memoryMiB: 16}
settings:
  enabled: {description: Whether masters run the admin router., type: boolean, default: true}
  allowSilences: {description: Whether an admin certificate may also create and expire silences., type: boolean, default: false}
credentials:
  trust: [alerts]
  onRenewal: reload
  certificates:
    alerts: {authority: alerts, commonName: "castrum:admin-router", usages: [client]}
config:
  haproxy.cfg: observability/admin-router/haproxy.cfg.hbs
unit: observability/admin-router/unit.service.hbs
checks:
  - name: answers
    description: The router responds over mutual TLS.
    restartAfter: 120
    every: 30
    assert:
      http:
        url: "https://127.0.0.1:8443/health"
        tls: {ca: "{{pki}}/ca.crt", certificate: "{{secrets}}/alerts.crt", key: "{{secrets}}/alerts.key"}
        pointer: /status
        equals: ok
