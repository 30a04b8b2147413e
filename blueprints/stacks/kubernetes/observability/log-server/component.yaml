category: logging-and-metrics
description: Stores the logs of all nodes. Each master keeps its own copy.
roles: [master]
enabledBy: enabled
requires: [castrum-kube]
account: castrum-log-server
directories:
  - {path: /var/lib/castrum/logs, mode: "0700"}
ports:
  - {number: 6514, protocol: tcp, from: cluster, purpose: logs}
  - {number: 6515, protocol: tcp, from: masters, purpose: log searches}
requirements: {cpus: 0.05, memoryMiB: 32, diskMiB: 1024}
settings:
  enabled: {description: Whether logs are collected. This also controls `log-forwarder`., type: boolean, default: true}
  retention: {description: How long a log file is kept after its last line., type: duration, default: 7d}
  maxSizeMiB:
    description: The disk space for logs on each master. Beyond it, the noisiest pod or component of the noisiest node loses its oldest.
    type: integer
    min: 64
    default: 1024
credentials:
  trust: [logs]
  onRenewal: none
  certificates:
    server:
      authority: logs
      commonName: log-server.castrum.internal
      usages: [server]
      names: [log-server.castrum.internal, "{{node.address}}"]
unit: observability/log-server/unit.service.hbs
checks:
  - name: listening
    description: The server listens for logs.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
changes:
  settings:
    retention: {undo: irreversible, reason: logs that are older than the new value are deleted}
    maxSizeMiB: {undo: irreversible, reason: logs beyond the new size are deleted}
