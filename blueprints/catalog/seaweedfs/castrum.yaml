category: replicated-storage
secrets: [accessKey, secretKey, peerSecret]
immutable: [storageClass, replicas, peerSecret]
images:
  - name: "seaweedfs:4.18"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [busybox-static, e2fsprogs, etcd-client, etcd-server, openssl]
          without: [adduser, init-system-helpers, openssl-provider-legacy]
          drop: [usr/bin/etcdutl, usr/lib/*/gconv]
          links: {usr/bin/sh: busybox}
      - conda:
          file: seaweedfs-4.18-hfc2019e_0.conda
          sha256: 9267bfd6eaa3b3c0fd8278f28cca98b8f63c8593b1ab02b309aad26043445288
          keep: [bin/weed]
