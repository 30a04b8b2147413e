category: cluster-management
description: The quorum store, with one member on each master.
roles: [master]
quorum: true
source:
  deb:
    # The client takes and restores snapshots.
    packages: [etcd-client, etcd-server]
    keep: [usr/bin/etcd, usr/bin/etcdctl]
account: castrum-etcd
directories:
  - {path: /var/lib/castrum/etcd, mode: "0700"}
ports:
  - {number: 2379, protocol: tcp, from: masters, purpose: etcd clients}
  - {number: 2380, protocol: tcp, from: masters, purpose: etcd peers}
requirements: {cpus: 0.2, memoryMiB: 128, diskMiB: 2048}
settings:
  quotaBytes:
    description: Maximum database size in bytes. etcd refuses writes beyond this size.
    type: integer
    min: 1048576
    default: 2147483648
config:
  etcd.env: etcd/etcd.env.hbs
  require-data.sh: etcd/require-data.sh.hbs
# The initial member list. etcd reads this file only while it has no data.
bootstrapConfig:
  initial.env: etcd/initial.env.hbs
unit: etcd/unit.service.hbs
members:
  add: etcd/add-member.sh.hbs
  promote: etcd/promote.sh.hbs
  remove: etcd/remove-member.sh.hbs
checks:
  - name: quorum
    description: This member serves a linearizable read, which requires quorum.
    # NOSPACE is ignored: a full etcd still serves reads, so dependent components can keep running.
    assert:
      http: {url: "https://127.0.0.1:2379/health?exclude=NOSPACE", pointer: /health, equals: "true"}
  # The `quorum` check also shows that a restarted member has caught up: a linearizable read succeeds only after the
  # member has applied all committed writes.
  - name: members
    description: Every etcd member has started.
    upgradeGate: true
    every: 5
    assert:
      http: {url: "https://127.0.0.1:2379/v3/cluster/member/list", body: {}, pointer: /members, each: /name}
  - name: leader
    description: This member has a leader or is the leader.
    upgradeGate: true
    every: 5
    assert:
      http: {url: "https://127.0.0.1:2379/v3/maintenance/status", body: {}, pointer: /leader, leads: /header/member_id}
  - name: alarms
    description: No member has raised an alarm.
    upgradeGate: true
    every: 5
    assert:
      http: {url: "https://127.0.0.1:2379/v3/maintenance/alarm", body: {action: GET}, pointer: /alarms, absent: true}
backup:
  engine: etcd-server
  snapshot: etcd/snapshot.sh.hbs
  verify: etcd/verify.sh.hbs
  restore: etcd/restore.sh.hbs
changes:
  versions:
    package: etcd-server
    forward: minor
    back: patch
    reason: etcd upgrades one minor version at a time and cannot read data of a newer one. Once all members are upgraded, older versions cannot join.
