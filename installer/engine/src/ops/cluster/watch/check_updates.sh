#!/bin/sh
# Prints `pending` if the distribution has updates for this node. Installs nothing.
set -eu

if command -v apt-get >/dev/null; then
    # apt does not wait for the lock of the package lists, which its own timers take.
    refresh() { apt-get update --quiet --error-on=any >&2; }
    refresh || { sleep 15 && refresh; }
    if [ -z "$(apt-get indextargets)" ]; then
        echo "apt has no package sources; add them to /etc/apt/sources.list.d" >&2
        exit 1
    fi
    steps=$(apt-get upgrade --simulate --with-new-pkgs)
    if echo "$steps" | grep -qE '^(Inst|Conf) '; then
        echo pending
    fi
else
    dnf check-update --quiet --refresh >/dev/null && status=0 || status=$?
    [ "$status" = 100 ] || exit "$status"
    echo pending
fi
