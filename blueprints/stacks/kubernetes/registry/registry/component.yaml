category: package-management
description: Accepts pushed images, and serves them to the nodes. Each master keeps its own copy.
roles: [master]
enabledBy: enabled
requires: [castrum-kube]
source:
  deb:
    release: trixie
    packages: [docker-registry]
    keep: [usr/bin/docker-registry]
account: castrum-registry
directories:
  - {path: /var/lib/castrum/registry, mode: "0700"}
ports:
  - {number: 5000, protocol: tcp, from: cluster, purpose: image pulls}
  - {number: 5443, protocol: tcp, from: cluster, purpose: "image pushes, with a credential of the Kubernetes API"}
  - {number: 5443, protocol: tcp, from: outside, purpose: "image pushes, with a credential of the Kubernetes API"}
requirements: {cpus: 0.05, memoryMiB: 48, diskMiB: 512}
settings:
  enabled: {description: Whether masters run a registry., type: boolean, default: true}
  maxSizeMiB: {description: "The disk space for images on each master. Beyond it, a push is refused.", type: integer, min: 1, default: 20480}
credentials:
  trust: [api, registry]
  onRenewal: none
  certificates:
    peer: {authority: registry, commonName: "castrum:registry:{{node.name}}", usages: [client, server], names: ["{{node.address}}"]}
    # From the API's CA, which every kubeconfig has. It lacks the name `kubernetes`, by which clients verify the API.
    push:
      authority: api
      commonName: "castrum:registry"
      usages: [client, server]
      names:
        - "registry.castrum.internal {{node.address}} {{components.keepalived.settings.address}}"
        - "{{#each components.kube-apiserver.settings.extraNames}}{{this}} {{/each}}"
config:
  kubeconfig: registry/registry/kubeconfig.hbs
  registry.yaml: registry/registry/registry.yaml.hbs
liveConfig:
  peers: registry/registry/peers.hbs
unit: registry/registry/unit.service.hbs
checks:
  - name: api
    description: The registry responds over mutual TLS.
    restartAfter: 120
    every: 30
    assert:
      http:
        url: "https://{{node.address}}:5000/v2/"
        tls: {ca: "{{secrets}}/registry-ca.crt", certificate: "{{secrets}}/peer.crt", key: "{{secrets}}/peer.key"}
        status: 200
  - name: synced
    description: The registry has copied the images of the other reachable masters.
    upgradeGate: true
    assert:
      statusFile: /run/castrum-registry/status
