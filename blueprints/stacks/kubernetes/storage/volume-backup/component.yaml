category: storage
description: Clones volumes, and saves and restores their files and the pushed images with restic, on behalf of the masters.
roles: [master, agent, public-agent]
enabledBy: enabled
requires: [castrum-kube]
source:
  deb:
    release: trixie
    packages: [restic]
    keep: [usr/bin/restic]
ports:
  - {number: 6451, protocol: tcp, from: masters, purpose: backups of volumes}
requirements: {memoryMiB: 4, programs: [timeout, unshare]}
settings:
  enabled: {description: Whether backups include volumes and images., type: boolean, default: true}
credentials:
  trust: [volumes]
  onRenewal: none
  certificates:
    server: {authority: volumes, commonName: "castrum:volume-backup:{{node.name}}", usages: [server], names: ["{{node.address}}"]}
unit: storage/volume-backup/unit.service.hbs
checks:
  - name: listens
    description: The worker accepts connections.
    every: 30
    assert: {tcp: "127.0.0.1:6451"}
