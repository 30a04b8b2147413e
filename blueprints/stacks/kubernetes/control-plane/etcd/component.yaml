category: cluster-management
description: Stores the cluster's state, with one member on each master.
roles: [master]
requires: [castrum-kube]
quorum: true
upgradeAfter: [kube-apiserver]
source:
  deb:
    # Kubernetes needs watch progress notifications, which the etcd 3.4.23 of Debian 12 lacks.
    release: trixie
    packages: [etcd-client, etcd-server]
    keep: [usr/bin/etcd, usr/bin/etcdctl, usr/bin/etcdutl]
upstream:
  - project: etcd
    package: etcd-server
    path: "v{version}/etcd-v{version}-linux-{arch}.tar.gz"
    strip: 1
    files:
      usr/bin/etcd: etcd
      usr/bin/etcdctl: etcdctl
      usr/bin/etcdutl: etcdutl
account: castrum-etcd
directories:
  - {path: /var/lib/castrum/etcd, mode: "0700"}
ports:
  - {number: 2379, protocol: tcp, from: masters, purpose: etcd clients}
  - {number: 2380, protocol: tcp, from: masters, purpose: etcd peers}
  - {number: 2381, protocol: tcp, from: node, purpose: etcd health and metrics}
requirements: {cpus: 0.2, memoryMiB: 128, diskMiB: 2048}
settings:
  quotaBytes:
    description: Maximum database size in bytes. etcd refuses writes beyond this size.
    type: integer
    min: 1048576
    default: 2147483648
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [etcd]
  # Each handshake reads the files.
  onRenewal: none
  certificates:
    member: {authority: etcd, commonName: "{{node.name}}", usages: [client, server], names: ["{{node.address}}", 127.0.0.1]}
config:
  detect-damage.sh: control-plane/etcd/detect-damage.sh.hbs
bootstrapConfig:
  initial.env: control-plane/etcd/initial.env.hbs
liveConfig:
  member.json: control-plane/etcd/member.json.hbs
  reload.sh: control-plane/etcd/reload.sh.hbs
  # The component `backup` runs these.
  snapshot.sh: control-plane/etcd/snapshot.sh.hbs
  verify.sh: control-plane/etcd/verify.sh.hbs
  version.sh: control-plane/etcd/version.sh.hbs
unit: control-plane/etcd/unit.service.hbs
members:
  add: control-plane/etcd/add-member.sh.hbs
  promote: control-plane/etcd/promote.sh.hbs
  remove: control-plane/etcd/remove-member.sh.hbs
  canRejoin: true
checks:
  - name: quorum
    description: This member serves a linearizable read, which requires quorum.
    # NOSPACE is ignored: a full etcd still serves reads, so dependent components can keep running.
    assert:
      http: {url: "http://127.0.0.1:2381/health?exclude=NOSPACE", pointer: /health, equals: "true"}
  - name: responds
    description: This member serves a local read, which requires no quorum.
    every: 30
    # A defragmentation also blocks reads.
    restartAfter: 300
    assert:
      http: {url: "http://127.0.0.1:2381/livez"}
  - name: members
    description: Every etcd member has started.
    upgradeGate: true
    every: 5
    assert:
      http:
        url: https://127.0.0.1:2379/v3/cluster/member/list
        tls: &member {ca: "{{secrets}}/etcd-ca.crt", certificate: "{{secrets}}/member.crt", key: "{{secrets}}/member.key"}
        body: {}
        pointer: /members
        each: /name
  - name: leader
    description: This member has a leader or is the leader.
    upgradeGate: true
    every: 5
    assert:
      http: {url: "https://127.0.0.1:2379/v3/maintenance/status", tls: *member, body: {}, pointer: /leader, leads: /header/member_id}
  - name: alarms
    description: No member has raised an alarm.
    upgradeGate: true
    repairedBy: quotaBytes
    every: 5
    assert:
      http: {url: "https://127.0.0.1:2379/v3/maintenance/alarm", tls: *member, body: {action: GET}, pointer: /alarms, absent: true}
backup:
  engine: etcd-server
  snapshot: control-plane/etcd/snapshot.sh.hbs
  verify: control-plane/etcd/verify.sh.hbs
  restore: control-plane/etcd/restore.sh.hbs
  salvage: control-plane/etcd/salvage.sh.hbs
changes:
  versions:
    package: etcd-server
    forward: minor
    back: patch
    # From etcd's upgrade guides. 3.5.16 stores promoted members as learners, and 3.6 then does not start (etcd#19557).
    upgradeFrom: [3.5.32, 3.6.11]
    reason: etcd upgrades one minor version at a time and cannot read data of a newer one.
