category: container-runtimes
description: "Imports the image `castrum.internal/system:1`, which has BusyBox and the pause process of every pod."
roles: [master, agent, public-agent]
requires: [containerd]
source:
  deb:
    packages: [busybox-static, catatonit]
    keep: [usr/bin/busybox, usr/bin/catatonit]
    links: {bin: usr/bin, usr/bin/sh: busybox}
image: {name: "castrum.internal/system:1", entrypoint: [/usr/bin/catatonit, -P], user: "65535:65535"}
config:
  import.sh: registry/system-image/import.sh.hbs
  restore.sh: registry/system-image/restore.sh.hbs
unit: registry/system-image/unit.service.hbs
restartOn: {nodeCertificate: false}
