category: package-management
description: Tells containerd where to pull images, from the masters' registry and from mirrors of other registries.
roles: [master, agent, public-agent]
enabledBy: enabled
settings:
  enabled: {description: Whether containerd uses the masters' registry and the mirrors., type: boolean, default: true}
  mirrors:
    description: The mirror URLs for each registry host, such as `docker.io`. They are tried in order, before the registry itself.
    default: {}
    schema:
      type: object
      propertyNames:
        pattern: "^[a-z0-9][a-z0-9.-]*(:[0-9]+)?$"
        not: {const: registry.castrum.internal}
      additionalProperties:
        type: array
        minItems: 1
        uniqueItems: true
        items: {type: string, pattern: "^https?://[A-Za-z0-9._:/-]+$", description: "A URL that begins with `https://` or `http://`."}
  bundledRegistries:
    description: The registry hosts, such as `docker.io`, whose images `apply --bundle` copies to the masters. Nodes try the masters first.
    default: []
    schema:
      type: array
      uniqueItems: true
      items:
        type: string
        pattern: "^[a-z0-9][a-z0-9.-]*(:[0-9]+)?$"
        not: {const: registry.castrum.internal}
credentials:
  trust: [registry]
  # containerd reads the files for each pull.
  onRenewal: none
  certificates:
    client: {authority: registry, commonName: "castrum:registry-mirror:{{node.name}}", usages: [client]}
liveConfig:
  "*": registry/registry-mirror/hosts.yaml.hbs
checks:
  # containerd reads these files for each pull. A node stays healthy while the masters are down.
  - name: credentials
    description: The client certificate for the registry is installed.
    every: 300
    assert:
      exec: [test, -s, "{{secrets}}/client.pem"]
