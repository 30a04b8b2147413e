# No check: a mirror that cannot be reached raises an alert, and must not stop a rollout.
category: cluster-management
description: Installs the security updates of the node's distribution, and reboots the node in its turn.
roles: [master, agent, public-agent]
requires: [api-proxy, castrum-kube, kube-apiserver]
settings:
  install:
    description: Whether nodes install security updates, unless their host does. `auto` exempts `local` nodes, and offline clusters, which have `bundle.signers`.
    schema: {enum: [auto, always, never]}
    default: auto
  intervalMinutes: {description: The time between two updates of a node., type: integer, min: 1, max: 10080, default: 1440}
credentials:
  trust: [api]
  onRenewal: none
  certificates:
    # With the kubelet's name, it can annotate only its own Node.
    client:
      authority: api
      commonName: "system:node:{{node.registeredName}}{{components.kubelet.settings.nodeNameSuffix}}"
      organizations: ["system:nodes", "castrum:node:{{node.name}}", "castrum:os-updates"]
      usages: [client]
config:
  kubeconfig: common/kubeconfig.hbs
  reboot.sh: maintenance/os-updates/reboot.sh.hbs
liveConfig:
  config.json: maintenance/os-updates/config.json.hbs
  environment: maintenance/os-updates/environment.hbs
unit: maintenance/os-updates/unit.service.hbs
