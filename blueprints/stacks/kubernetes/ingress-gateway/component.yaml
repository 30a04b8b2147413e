category: iam-and-security
description: Lets the ingress read the objects that it needs, and of all Secrets only those labeled for it.
roles: [master]
enabledBy: ingress.enabled
requires: [api-proxy, kube-apiserver]
source:
  deb:
    packages: [haproxy]
    keep: [usr/sbin/haproxy]
account: castrum-ingress-gateway
ports:
  - {number: 6445, protocol: tcp, from: cluster, purpose: the ingress's view of the Kubernetes API}
requirements: {memoryMiB: 16}
credentials:
  trust: [api, ingress]
  certificates:
    # Clients connect through `ingress-proxy` on their loopback address. The check below is a client too.
    server: {authority: ingress, commonName: "castrum:ingress-gateway", usages: [client, server], names: [127.0.0.1]}
    client: {authority: api, commonName: "castrum:ingress-gateway", usages: [client]}
config:
  haproxy.cfg: ingress-gateway/haproxy.cfg.hbs
unit: ingress-gateway/unit.service.hbs
checks:
  - name: forwards
    description: The gateway can read IngressClasses from the API server.
    assert:
      http:
        url: https://127.0.0.1:6445/apis/networking.k8s.io/v1/ingressclasses
        tls: {ca: "{{secrets}}/ingress-ca.crt", certificate: "{{secrets}}/server.crt", key: "{{secrets}}/server.key"}
