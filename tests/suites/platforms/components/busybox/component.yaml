category: container-runtimes
description: A container image.
roles: [agent]
source:
  deb: {release: trixie, packages: [busybox-static], keep: [usr/bin/busybox]}
image: {name: "castrum.internal/busybox:1", entrypoint: [/usr/bin/busybox], user: "0:0"}
