category: iam-and-security
description: Encrypts all Secrets with the new key after a key rotation.
roles: [master]
requires: [addons, kube-apiserver, kubectl]
credentials:
  trust: [api]
  secrets: [encryption]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:secret-encryption", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
task: control-plane/secret-encryption/rewrite.sh.hbs
