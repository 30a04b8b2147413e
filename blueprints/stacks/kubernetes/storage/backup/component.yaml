# No other component may require this one, so that it neither delays an install nor causes a drain.
category: storage
description: Takes, verifies, prunes and restores backups. Each master also keeps a few etcd snapshots on its own disk.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
directories:
  - {path: /var/lib/castrum/backups, mode: "0700"}
requirements: {memoryMiB: 16}
# The blueprint's `backup` section adds the file `bucket.secret`.
credentials:
  trust: [api, volumes]
  secrets: [backup]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:backup", usages: [client]}
    controller: {authority: volumes, commonName: "castrum:backup", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
liveConfig:
  config.json: storage/backup/config.json.hbs
unit: storage/backup/unit.service.hbs
checks:
  - name: running
    description: The controller is running. A failed backup raises an alert, and does not fail this check.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
