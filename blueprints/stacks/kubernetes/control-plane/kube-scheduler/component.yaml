category: container-orchestration
description: Assigns pods to nodes.
roles: [master]
requires: [api-proxy, kube-apiserver]
upgradeAfter: [kube-apiserver]
source:
  conda: {package: kubernetes-server, keep: [bin/kube-scheduler]}
upstream:
  - project: kubernetes
    package: kubernetes-server
    path: "v{version}/bin/linux/{arch}/kube-scheduler"
    executable: bin/kube-scheduler
account: castrum-kube-scheduler
ports:
  - {number: 10259, protocol: tcp, from: node, purpose: health and metrics}
requirements: {cpus: 0.1, memoryMiB: 64}
settings:
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [api]
  # The server watches its certificate, and client-go reads the client certificate again within five minutes.
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "system:kube-scheduler", usages: [client]}
    server: {authority: api, commonName: kube-scheduler, usages: [server], names: [127.0.0.1]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: control-plane/kube-scheduler/unit.service.hbs
checks:
  - name: healthy
    description: The process reports that it is healthy.
    restartAfter: 120
    assert:
      http: {url: "https://127.0.0.1:10259/healthz", tls: {ca: "{{secrets}}/api-ca.crt"}}
changes:
  versions:
    package: kubernetes-server
    forward: minor
    back: patch
    emulationFlag: --emulated-version
    reason: Kubernetes upgrades one minor version at a time, and does not support downgrades to an older one.
