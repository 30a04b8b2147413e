category: logging-and-metrics
description: Collects the metrics of the nodes and the control plane, and raises alerts. Each master runs its own instance.
roles: [master]
enabledBy: enabled
source:
  deb:
    release: trixie
    packages: [prometheus]
    without:
      - fonts-glyphicons-halflings
      - libjs-bootstrap4
      - libjs-eonasdan-bootstrap-datetimepicker
      - libjs-jquery
      - libjs-jquery-hotkeys
      - libjs-moment
      - libjs-moment-timezone
      - libjs-mustache
      - libjs-popper.js
      - libjs-rickshaw
      - promtool
    keep: [usr/bin/prometheus]
account: castrum-prometheus
directories:
  - {path: /var/lib/castrum/prometheus, mode: "0700"}
ports:
  - {number: 9090, protocol: tcp, from: node, purpose: metrics queries}
requirements: {cpus: 0.1, memoryMiB: 192, diskMiB: 1024}
settings:
  enabled: {description: Whether metrics are collected., type: boolean, default: true}
  scrapeSeconds: {description: The interval between scrapes and between rule evaluations., type: integer, min: 5, max: 120, default: 30}
  retention: {description: How long metrics are kept., type: duration, default: 7d}
  maxSizeMiB:
    description: The disk space for metrics on each master. Beyond it, the oldest are deleted.
    type: integer
    min: 64
    default: 1024
  runbookUrl:
    description: The URL of your copy of the runbooks. Alerts then link to it, instead of naming `castrum explain ALERT`.
    default: ""
    schema: {type: string, pattern: "^[A-Za-z0-9:/._~%?=&+-]*$"}
  rules:
    description: Additional rule groups, as under `groups` in a Prometheus rule file.
    default: []
    schema:
      type: array
      items:
        type: object
        required: [name, rules]
        properties:
          name: {type: string}
          rules: {type: array, items: {type: object, required: [expr]}}
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [alerts, api, metrics]
  # Prometheus reconnects when the files change.
  onRenewal: none
  certificates:
    alerts: {authority: alerts, commonName: "castrum:prometheus", usages: [client]}
    api: {authority: api, commonName: "castrum:prometheus", usages: [client]}
    metrics: {authority: metrics, commonName: "castrum:prometheus", usages: [client], names: [prometheus.castrum.internal]}
config:
  prometheus.yaml: observability/prometheus/prometheus.yaml.hbs
  default-rules.yaml: observability/prometheus/default-rules.yaml.hbs
  rules.yaml: observability/prometheus/rules.yaml.hbs
liveConfig:
  nodes.yaml: observability/prometheus/nodes.yaml.hbs
unit: observability/prometheus/unit.service.hbs
checks:
  - name: ready
    description: Prometheus has loaded its configuration, its rules and its database.
    restartAfter: 600
    assert:
      http: {url: "http://127.0.0.1:9090/prometheus/-/ready", status: 200}
  - name: scraping
    description: Prometheus answers queries, and its last scrape of itself did not fail.
    every: 30
    assert:
      http:
        # `up{job="prometheus"} or on() vector(1)`, which also passes before the first scrape.
        url: "http://127.0.0.1:9090/prometheus/api/v1/query?query=up%7Bjob%3D%22prometheus%22%7D%20or%20on()%20vector(1)"
        pointer: /data/result/0/value/1
        equals: "1"
  # Prometheus refuses samples that are an hour older than its newest, also after a restart. The node does not delete
  # the database by itself, because the present time may be the wrong one.
  - name: no-future-samples
    description: No sample from a wrong clock keeps Prometheus from storing new ones.
    every: 30
    assert:
      http:
        # `last_over_time(up{job="prometheus"}[100y] offset -100y1h)`, with the message as a label.
        url: "http://127.0.0.1:9090/prometheus/api/v1/query?query=label_replace(last_over_time(up%7Bjob%3D%22prometheus%22%7D%5B100y%5D+offset+-100y1h),%22problem%22,%22samples+from+the+future+block+new+ones%3B+run+%60castrum+explain+NodeClockSkew%60%22,%22%22,%22%22)"
        pointer: /data/result/0/metric/problem
        absent: true
changes:
  settings:
    retention: {undo: irreversible, reason: Prometheus restarts with the new value and deletes older metrics}
    maxSizeMiB: {undo: irreversible, reason: Prometheus restarts with the new value and deletes metrics beyond it}
