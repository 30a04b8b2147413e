category: container-orchestration
description: Runs the controllers of Deployments, Jobs, nodes and the other built-in objects.
roles: [master]
requires: [api-proxy, kube-apiserver]
upgradeAfter: [kube-apiserver]
source:
  conda: {package: kubernetes-server, keep: [bin/kube-controller-manager]}
upstream:
  - project: kubernetes
    package: kubernetes-server
    path: "v{version}/bin/linux/{arch}/kube-controller-manager"
    executable: bin/kube-controller-manager
account: castrum-kube-controller-manager
ports:
  - {number: 10257, protocol: tcp, from: node, purpose: health and metrics}
requirements: {cpus: 0.1, memoryMiB: 128}
settings:
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [api]
  signers: [api]
  secrets: [service-account-rsa]
  # The server watches its certificate, and client-go reads the client certificate again within five minutes.
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "system:kube-controller-manager", usages: [client]}
    server: {authority: api, commonName: kube-controller-manager, usages: [server], names: [127.0.0.1]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: control-plane/kube-controller-manager/unit.service.hbs
checks:
  - name: healthy
    description: The process reports that it is healthy.
    restartAfter: 120
    assert:
      http: {url: "https://127.0.0.1:10257/healthz", tls: {ca: "{{secrets}}/api-ca.crt"}}
changes:
  versions:
    package: kubernetes-server
    forward: minor
    back: patch
    emulationFlag: --emulated-version
    reason: Kubernetes upgrades one minor version at a time, and does not support downgrades to an older one.
