category: storage
description: The program restic, with which `castrum backup` saves and restores the files of volumes and the pushed images.
roles: [master, agent, public-agent]
enabledBy: enabled
requires: [castrum-kube]
source:
  deb:
    release: trixie
    packages: [restic]
    keep: [usr/bin/restic]
requirements: {programs: [unshare]}
settings:
  enabled: {description: Whether backups include volumes and images., type: boolean, default: true}
commands:
  runRestic: volume-backup/restic.sh.hbs
