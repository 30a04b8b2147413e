category: container-runtimes
description: Runs containers.
roles: [agent]
source:
  deb:
    release: trixie
    packages: [containerd, runc]
    keep: [usr/bin/containerd, usr/bin/containerd-shim-runc-v2, usr/bin/ctr, usr/sbin/runc]
unit: containerd/unit.service.hbs
checks:
  - name: answers
    description: The daemon reports its version.
    assert:
      exec: ["{{store}}/usr/bin/ctr", version]
