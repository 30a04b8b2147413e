category: logging-and-metrics
description: Sends the journal, the pod logs and the API audit log to every master.
roles: [master, agent, public-agent]
enabledBy: log-server.enabled
source:
  deb:
    release: trixie
    packages: [rsyslog, rsyslog-openssl]
    keep: [usr/sbin/rsyslogd, usr/lib/*-linux-gnu/rsyslog]
account: castrum-log-forwarder
directories:
  - {path: /var/lib/castrum/log-forwarder, mode: "0700"}
requirements: {programs: [find, ss], cpus: 0.05, memoryMiB: 32, diskMiB: 384}
settings:
  bufferMiB:
    description: The disk space on each node for the pod logs of one unreachable master, and again for its other logs. Beyond it, that master misses lines.
    type: integer
    min: 8
    default: 64
credentials:
  trust: [logs]
  onRenewal: reload
  certificates:
    client: {authority: logs, commonName: "castrum:log-forwarder:{{node.name}}", usages: [client]}
config:
  rsyslog.conf: observability/log-forwarder/rsyslog.conf.hbs
  run.sh: observability/log-forwarder/run.sh.hbs
  check.sh: observability/log-forwarder/check.sh.hbs
liveConfig:
  masters.conf: observability/log-forwarder/masters.conf.hbs
unit: observability/log-forwarder/unit.service.hbs
checks:
  - name: connected
    description: The forwarder was connected to a master within the last two minutes.
    every: 30
    assert:
      exec: [sh, "{{config}}/check.sh"]
