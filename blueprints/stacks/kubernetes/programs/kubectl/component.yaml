category: container-orchestration
description: The Kubernetes client, for the stack's scripts and for `castrum kubectl`.
roles: [master]
source:
  conda: {package: kubernetes-client, keep: [bin/kubectl]}
upstream:
  - project: kubernetes
    package: kubernetes-client
    path: "v{version}/bin/linux/{arch}/kubectl"
    executable: bin/kubectl
