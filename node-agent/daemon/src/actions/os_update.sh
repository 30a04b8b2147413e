#!/bin/sh
# Installs the updates of the current release. Keeps edited configuration files, and removes no package.
set -eu

# apt waits for dpkg's lock, but not for the lock of the package lists, which its own timers take.
refresh_lists() {
    for _ in 1 2 3; do
        apt-get update --quiet --error-on=any && return
        sleep 5
    done
    return 1
}

if command -v apt-get; then
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
    refresh_lists
    if [ -z "$(apt-get indextargets)" ]; then
        echo "apt has no package sources; add them to /etc/apt/sources.list.d" >&2
        exit 1
    fi
    # Finishes an interrupted installation. If that fails, apt reports the cause.
    dpkg --configure --pending --force-confdef --force-confold 2>&1 || true
    apt-get upgrade --quiet --yes --with-new-pkgs -o DPkg::Lock::Timeout=600 \
        -o DPkg::Options::=--force-confdef -o DPkg::Options::=--force-confold
    apt-get clean
elif command -v dnf; then
    dnf upgrade --assumeyes --refresh
else
    echo "the node has neither apt nor dnf" >&2
    exit 1
fi
