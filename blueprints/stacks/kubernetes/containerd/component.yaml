category: container-runtimes
description: Runs containers.
roles: [master, agent, public-agent]
requires: [netfilter]
source:
  deb:
    # containerd 1.6 of Debian 12 has reached its end of life.
    release: trixie
    packages: [containerd, containernetworking-plugins, runc]
    without: [iptables, nftables]
    keep:
      - usr/bin/containerd
      - usr/bin/containerd-shim-runc-v2
      - usr/bin/ctr
      - usr/sbin/runc
      - usr/lib/cni/bridge
      - usr/lib/cni/host-local
      - usr/lib/cni/loopback
      - usr/lib/cni/portmap
      - usr/lib/cni/ptp
directories:
  - {path: /var/lib/castrum/containerd, mode: "0711"}
modules: [overlay]
requirements:
  cpus: 0.1
  memoryMiB: 128
  diskMiB: 1024
  kernel: ["filesystem:overlay", "filesystem:cgroup2", "sysctl:fs.inotify.max_user_instances>=128"]
  recommended:
    - {kernel: "cgroup:memory", warning: the memory limits of pods are not enforced}
    - {kernel: "cgroup:cpu", warning: the CPU limits of pods are not enforced}
  conflicts:
    - software: containerd
      signs: [{unit: containerd.service}, {socket: /run/containerd/containerd.sock}]
      hint: use another machine, or stop its containers and run `systemctl disable --now containerd.service`
settings:
  extraArgs: {description: Additional flags., type: flags, default: {}}
config:
  config.toml: containerd/config.toml.hbs
  prepare.sh: containerd/prepare.sh.hbs
unit: containerd/unit.service.hbs
checks:
  - name: answers
    description: containerd responds on its socket.
    every: 30
    assert:
      exec: ["{{store}}/usr/bin/ctr", version]
