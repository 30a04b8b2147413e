category: networking
description: Resolves the names of Services for the node's pods, and forwards all other names.
roles: [master, agent, public-agent]
requires: [api-proxy, kube-apiserver]
source:
  conda: {package: coredns, keep: [bin/coredns]}
upstream:
  - project: coredns
    package: coredns
    path: "v{version}/coredns_{version}_linux_{arch}.tgz"
    files: {bin/coredns: coredns}
account: castrum-coredns
ports:
  - {number: 8181, protocol: tcp, from: node, purpose: CoreDNS health}
requirements:
  programs: [ip]
  cpus: 0.05
  memoryMiB: 48
  conflicts:
    # CoreDNS binds only its two addresses, so a server on other addresses, such as systemd-resolved, is no conflict.
    - software: another DNS server
      signs: [{wildcardPort: 53}]
      hint: find it with `ss -lnp 'sport = :53'`, and bind it to specific addresses; for dnsmasq, set `bind-interfaces` and `listen-address`
settings:
  upstreams:
    description: The DNS servers for names outside the cluster. If the list is empty, the node's resolvers are used.
    type: ipList
    default: []
  stubZones:
    description: The DNS servers for each zone, such as `corp.example.org`, that does not go to the upstreams.
    default: {}
    schema:
      type: object
      propertyNames: &name
        type: string
        pattern: "^[a-z0-9_-]+(\\.[a-z0-9_-]+)*$"
        description: A lowercase DNS name without a final dot.
      additionalProperties:
        type: array
        minItems: 1
        items: {type: string, pattern: "^([0-9]{1,3}\\.){3}[0-9]{1,3}(:[0-9]{1,5})?$", description: "An IPv4 address, with an optional `:PORT`."}
  rewrites:
    description: For each name, the name that is resolved in its place, such as `web.shop.svc.cluster.local`.
    default: {}
    schema: {type: object, propertyNames: *name, additionalProperties: *name}
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [api]
  # client-go reads the client certificate again within five minutes.
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:coredns", usages: [client]}
config:
  Corefile: network/coredns/Corefile.hbs
  kubeconfig: common/kubeconfig.hbs
  resolvers.sh: network/coredns/resolvers.sh.hbs
unit: network/coredns/unit.service.hbs
restartOn: {dns: true}
checks:
  - name: ready
    description: CoreDNS has read all Services.
    restartAfter: 120
    assert:
      http: {url: "http://127.0.0.1:8181/ready"}
  - name: resolvers
    description: CoreDNS uses the node's current resolvers, unless `upstreams` is set.
    every: 30
    restartAfter: 15
    assert:
      exec: [sh, "{{config}}/resolvers.sh", check]
