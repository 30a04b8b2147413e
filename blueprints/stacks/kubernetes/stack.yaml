# The default stack. Each directory `GROUP/NAME` is a component; `common` holds the shared partials.
# Packages are only extracted. No package script runs on a node, and no image is pulled from a registry.
apiVersion: castrum.stack/v2
name: kubernetes
version: "1.37"
description: Kubernetes with etcd, containerd, a pod network, ingress, storage, a registry, logs, metrics and alerts.
kubernetes: true

# Programs and data that any Linux host has, or that only package scripts need. Bundles bring all libraries, even glibc.
provided:
  - adduser
  - base-files
  - base-passwd
  - ca-certificates
  - dash
  - debconf
  - init-system-helpers
  - lsb-base
  - media-types
  - netbase
  - passwd
  - perl
  - perl-base
  - procps
  - sysvinit-utils
  - tar
  - tzdata

# Conda packages for linux-64. The checksums are those of the channel's index.
packages:
  coredns:
    file: coredns-1.8.4-ha8f183a_0.tar.bz2
    sha256: c08a38880c25d4e5ac2be81f308530d3be55a25b7ee6cbeea67552a449273c7e
  # No node has crane. `castrum bundle create` downloads images with it.
  crane:
    file: crane-0.21.6-hfc2019e_0.conda
    sha256: 9ea6c7b64f5599813539a0c28f8a1359efe8fc05ac32fdc30793e0d5927d6ae9
  runc:
    file: runc-1.4.1-hc050d84_0.conda
    sha256: 6966bf948a415cb97c4858720245dfe7083d9ecbd3a5260671bb65f92c891250
  traefik:
    file: traefik-3.7.1-h1266ff2_0.conda
    sha256: 3b807f754028a8c3df7e3f3abc88c441b33dc6d85601ec14faaca91b106a448a

# The packaged releases, which need only the package registries. The demo and the tests name the newest.
versions:
  1.34.3:
    kubernetes-client:
      file: kubernetes-client-1.34.3-h6950dcc_0.conda
      sha256: 1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e
    kubernetes-node:
      file: kubernetes-node-1.34.3-h6950dcc_0.conda
      sha256: d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16
    kubernetes-server:
      file: kubernetes-server-1.34.3-h6950dcc_0.conda
      sha256: 631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907
  1.33.4:
    kubernetes-client:
      file: kubernetes-client-1.33.4-hc050d84_0.conda
      sha256: 70e226ee1a834aa3d9d7010cdeebc5f51f52b0c370fb34e62a8ff1c8b4af32a1
    kubernetes-node:
      file: kubernetes-node-1.33.4-hc050d84_0.conda
      sha256: 9b18045f00f969cfd1691a7744bdd536e531c80b01178b73fadfc3fc181cb8aa
    kubernetes-server:
      file: kubernetes-server-1.33.4-hc050d84_0.conda
      sha256: a961963d4f91b4763933e3ca79fe67572a9a3a3826b1dfea4e159d0aca2f4cb9
  1.32.3:
    kubernetes-client:
      file: kubernetes-client-1.32.3-h6d84b8b_0.conda
      sha256: 387729132844fb0c71fce73adeb1502a05d52b1ec94299d3794b7d842e96cc0c
    kubernetes-node:
      file: kubernetes-node-1.32.3-h6d84b8b_0.conda
      sha256: 063ee1d817ee574d52bc037651c96b7dcb7c832fc228fb705bc52a88fec86786
    kubernetes-server:
      file: kubernetes-server-1.32.3-h6d84b8b_0.conda
      sha256: 2eef4c59ad4505b7b42c3e5aff72bb62fffa1d1c58f8ed8c90a339ff5f58cf6d

# Every other version, including the default. The paths and formats are those of the projects' release scripts.
upstream:
  newestPatch: "stable-{minor}.txt"
  projects:
    kubernetes:
      goModule: k8s.io/kubernetes
      url: https://dl.k8s.io/release
      checksums: "{path}.sha256"
      signature:
        format: cosign
        file: "{path}"
        signers: [krel-staging@k8s-releng-prod.iam.gserviceaccount.com]
        issuer: https://accounts.google.com
    cni-plugins:
      goModule: github.com/containernetworking/plugins
      url: https://github.com/containernetworking/plugins/releases/download
      checksums: "{path}.sha256"
      version: 1.10.0
      supported: "^1.1"
    containerd:
      goModule: github.com/containerd/containerd
      url: https://github.com/containerd/containerd/releases/download
      checksums: "{path}.sha256sum"
      version: 2.3.9
      # 2.3 has long-term support. 2.4 has removed `bin_dir`, which the configuration uses.
      supported: ">=1.7.24, <2.4"
      signature:
        format: attestation
        file: "v{version}/containerd-{version}-attestation.intoto.jsonl"
        signers: ["https://github.com/containerd/containerd/.github/workflows/release.yml@refs/tags/v{version}"]
        issuer: https://token.actions.githubusercontent.com
        since: 2.0.1
    coredns:
      goModule: github.com/coredns/coredns
      url: https://github.com/coredns/coredns/releases/download
      checksums: "{path}.sha256"
      version: 1.15.0
      supported: "^1.8.4"
    crane:
      goModule: github.com/google/go-containerregistry
      url: https://github.com/google/go-containerregistry/releases/download
      checksums: "v{version}/checksums.txt"
      version: 0.21.6
    etcd:
      goModule: go.etcd.io/etcd
      url: https://github.com/etcd-io/etcd/releases/download
      checksums: "v{version}/SHA256SUMS"
      version: 3.6.18
      # 3.7 has removed the `--experimental-` flag that 3.5 needs.
      supported: ">=3.5.24, <3.7"
    runc:
      goModule: github.com/opencontainers/runc
      url: https://github.com/opencontainers/runc/releases/download
      checksums: "v{version}/runc.sha256sum"
      version: 1.4.5
      supported: "^1.3.3"
      signature:
        format: pgp
        file: "runc-{version}/runc.keyring"
        # The signing keys in that file.
        signers:
          - B64E4955B29FA3D463F2A9062897FAD2B7E9446F
          - C020EA876CE4E06C7AB95AEF49524C6F9F638F1A
          - C2428CD75720FACDCF76B6EA17DE5ECB75A1100E
    traefik:
      goModule: github.com/traefik/traefik
      url: https://github.com/traefik/traefik/releases/download
      checksums: "v{version}/traefik_v{version}_checksums.txt"
      version: 3.7.23
      supported: "^3.7"
  # From https://kubernetes.io/releases/ and containerd's RELEASES.md.
  minorVersions:
    - {version: "1.32", endOfLife: "2026-02-28"}
    - {version: "1.33", endOfLife: "2026-06-28"}
    - {version: "1.34", endOfLife: "2026-10-27", requires: {containerd: "~1.7.28 || ~2.0.6 || >=2.1.3"}}
    - {version: "1.35", endOfLife: "2027-02-28", requires: {containerd: "~1.7.28 || >=2.1.5"}}
    - {version: "1.36", endOfLife: "2027-06-28", requires: {containerd: ">=2.2"}}
    - {version: "1.37", endOfLife: "2027-10-28", requires: {containerd: ">=2.3"}}

authorities:
  api: {description: "The Kubernetes API, its clients and the kubelets."}
  etcd: {description: "etcd and its clients, which can read all Secrets."}
  ingress: {description: "The ingress and its gateway to the API."}
  front-proxy: {description: "The API server, when it forwards a request to an aggregated API."}
  logs: {description: "The log servers, the nodes that send logs to them, and the API that searches them."}
  metrics: {description: "The node exporters and Prometheus."}
  alerts: {description: "The Alertmanagers and their clients, which can silence alerts."}
  policy: {description: "The policy servers and the nodes that get their network rules from them."}
  registry: {description: "The image registries and the nodes that pull from them."}
  volumes: {description: "The nodes that copy volumes from each other, and the masters that measure them and back them up."}

secrets:
  service-account: {type: signingKey, description: Verifies the service account tokens of Castrum 0.1.0.}
  service-account-rsa: {type: rsaSigningKey, description: "Signs service account tokens with RS256, which every OpenID Connect client supports."}
  encryption: {type: encryptionKey, description: Encrypts Secrets in etcd.}
  backup: {type: encryptionKey, description: Encrypts and authenticates backups.}
