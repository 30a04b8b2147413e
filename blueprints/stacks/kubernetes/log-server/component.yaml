category: logging-and-metrics
description: Stores the logs of all nodes. Each master keeps its own copy.
roles: [master]
enabledBy: enabled
source:
  deb:
    release: trixie
    packages: [rsyslog, rsyslog-openssl]
    keep: [usr/sbin/rsyslogd, usr/lib/*-linux-gnu/rsyslog]
account: castrum-log-server
directories:
  - {path: /var/lib/castrum/logs, mode: "0700"}
ports:
  - {number: 6514, protocol: tcp, from: cluster, purpose: logs}
requirements: {programs: [find, flock, ss, xargs], cpus: 0.05, memoryMiB: 32, diskMiB: 1024}
settings:
  enabled: {description: Whether logs are collected. This also controls `log-forwarder`., type: boolean, default: true}
  retention: {description: How long a log file is kept after its last line., type: duration, default: 7d}
  maxSizeMiB:
    description: The disk space for logs on each master. Beyond it, the node with the most logs loses its oldest.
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
      names: [log-server.castrum.internal]
      # rsyslog reads it only when it starts, and a restart loses the lines in transit.
      longLived: true
config:
  rsyslog.conf: log-server/rsyslog.conf.hbs
  prune.sh: log-server/prune.sh.hbs
liveConfig:
  nodes.json: log-server/nodes.json.hbs
unit: log-server/unit.service.hbs
commands:
  searchLogs: log-server/search.sh.hbs
checks:
  - name: listening
    description: The server listens for logs.
    every: 30
    assert:
      # A connection without a TLS handshake would be logged as an error.
      exec: [sh, -c, "ss -Htln 'sport = :6514' | grep -q . || { echo nothing listens on port 6514; exit 1; }"]
changes:
  settings:
    retention: {undo: irreversible, reason: logs that are older than the new value are deleted}
    maxSizeMiB: {undo: irreversible, reason: logs beyond the new size are deleted}
