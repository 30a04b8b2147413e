category: cluster-management
description: Serves the Kubernetes API.
roles: [master]
requires: [etcd]
source:
  conda: {package: kubernetes-server, keep: [bin/kube-apiserver]}
upstream:
  - project: kubernetes
    package: kubernetes-server
    path: "v{version}/bin/linux/{arch}/kube-apiserver"
    executable: bin/kube-apiserver
account: castrum-kube-apiserver
ports:
  - {number: 6443, protocol: tcp, from: cluster, purpose: the Kubernetes API}
  - number: 6443
    protocol: tcp
    from: outside
    purpose: the Kubernetes API
    healthCheck: {port: 6443, http: {path: /readyz, tls: true}}
requirements: {cpus: 0.25, memoryMiB: 384}
settings:
  serviceCidr:
    description: The range of Service addresses.
    type: cidr
    maxPrefix: 24
    containerRange: true
    default: 172.28.0.0/16
  extraNames:
    description: Additional DNS names and IP addresses for the API server's certificate.
    schema: {type: array, items: {type: string, pattern: "^[A-Za-z0-9*][A-Za-z0-9.:-]*$"}}
    default: []
  oidc:
    description: OpenID Connect issuers whose ID tokens the API accepts. Their user and group names get the prefix `oidc:`.
    schema:
      type: array
      items:
        type: object
        additionalProperties: false
        required: [issuerUrl, audience]
        properties:
          issuerUrl: {type: string, pattern: "^https://", description: "The issuer's URL, which begins with `https://`."}
          audience: {type: string, minLength: 1, description: The client ID that tokens must be issued for.}
          ca: {type: string, pattern: BEGIN CERTIFICATE, description: "The issuer's CA in PEM, if the nodes do not trust it."}
          usernameClaim: {type: string, minLength: 1, description: "The claim with the user name; by default `sub`."}
          groupsClaim: {type: string, minLength: 1, description: The claim with the groups.}
    default: []
  serviceAccountIssuers:
    description: >-
      URLs that identify the cluster in service account tokens. The first one issues new tokens, and the others are still
      accepted. So is `https://kubernetes.default.svc.cluster.local`, which issues them if the list is empty.
    schema:
      type: array
      uniqueItems: true
      items:
        type: string
        pattern: "^https://[A-Za-z0-9.-]+(:[0-9]+)?(/[A-Za-z0-9._~-]+)*$"
        not: {const: "https://kubernetes.default.svc.cluster.local"}
    default: []
  auditRules:
    description: Audit policy rules that take precedence over the built-in ones.
    schema: {type: array, items: {type: object, required: [level]}}
    default: []
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [api, etcd, front-proxy]
  secrets: [encryption, service-account, service-account-rsa]
  # The server reads all four certificates again, that for the kubelets within five minutes.
  onRenewal: none
  certificates:
    server:
      authority: api
      commonName: kube-apiserver
      usages: [server]
      names:
        - "{{node.address}} 127.0.0.1 {{cidrhost settings.serviceCidr 1}} {{components.keepalived.settings.address}}"
        - kubernetes kubernetes.default kubernetes.default.svc kubernetes.default.svc.cluster.local
        - "{{#each settings.extraNames}}{{this}} {{/each}}"
    etcd-client: {authority: etcd, commonName: kube-apiserver, usages: [client]}
    kubelet-client: {authority: api, commonName: "castrum:kube-apiserver", usages: [client]}
    front-proxy-client: {authority: front-proxy, commonName: front-proxy-client, usages: [client]}
config:
  admission.yaml: control-plane/kube-apiserver/admission.yaml.hbs
  audit.yaml: control-plane/kube-apiserver/audit.yaml.hbs
  authentication.yaml: control-plane/kube-apiserver/authentication.yaml.hbs
  encryption.sh: control-plane/kube-apiserver/encryption.sh.hbs
unit: control-plane/kube-apiserver/unit.service.hbs
checks:
  - name: ready
    description: The API server is ready, which includes its connection to etcd.
    restartAfter: 180
    assert:
      http: {url: "https://127.0.0.1:6443/readyz", tls: {ca: "{{secrets}}/api-ca.crt"}}
changes:
  versions:
    package: kubernetes-server
    forward: minor
    back: patch
    emulationFlag: --emulated-version
    reason: Kubernetes upgrades one minor version at a time, and does not support downgrades to an older one.
  settings:
    serviceCidr: {class: forbidden, reason: existing Services keep their addresses from the old range}
