#!/bin/bash
# Installs or packages binaries that are already built. `make install`, `make uninstall` and `make dist` run this script.
#
#   package.sh install BINARIES      install below $DESTDIR$PREFIX (default: /usr/local)
#   package.sh uninstall             remove the files that `install` wrote
#   package.sh dist BINARIES OUTPUT  write a tarball, a .deb and SHA256SUMS to the directory OUTPUT
#
# COMPRESSION is the gzip level of `dist`, from 1 to 9 (default), or 0 for no compression.
# SOURCE_DATE_EPOCH is the time of every packaged file. The default is the time of the last commit.
# shellcheck disable=SC2016 # The backticks are part of the messages.
set -euo pipefail
umask 022
export LC_ALL=C

repository=$(dirname "$(readlink -f "$0")")/../..
destination=${DESTDIR:-}${PREFIX:-/usr/local}
programs=(castrum castrum-{agent,imager,kube} castrum-provider-{aws,azure,gcp,libvirt,local,metal,openstack})
cross_built=(castrum-{agent,kube}-{amd64,arm64})
declare -A completions=(
    [bash]=share/bash-completion/completions/castrum
    [fish]=share/fish/vendor_completions.d/castrum.fish
    [zsh]=share/zsh/site-functions/_castrum
)

fail() {
    printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
    exit 1
}

# Prints the examples and their schema, relative to `blueprints`. The patterns leave out the state of a demo cluster.
examples() {
    (cd "$repository/blueprints" && find schema/blueprint.schema.json examples/*.yaml examples/{apps,stack} -type f)
}

require_binaries() {
    for program in castrum castrum-agent castrum-kube; do
        [ -x "$1/$program" ] || fail "\`$1/$program\` does not exist" 'run `make build` first'
    done
}

# The CLI looks for its helper programs next to its resolved executable, so `bin` holds only a symlink.
install_tree() {
    local binaries=$1 prefix=$2
    for program in "${programs[@]}"; do
        if [ -e "$binaries/$program" ]; then
            install -D -t "$prefix/libexec/castrum" "$binaries/$program"
        else
            echo "note: skipped \`$program\`, which is not in \`$binaries\`" >&2
        fi
    done
    for program in "${cross_built[@]}"; do
        [ ! -e "$binaries/$program" ] || install -t "$prefix/libexec/castrum" "$binaries/$program"
    done
    mkdir -p "$prefix/bin" "$prefix/share/man/man1"
    ln -sfn ../libexec/castrum/castrum "$prefix/bin/castrum"
    "$binaries/castrum" man-pages "$prefix/share/man/man1"
    for shell in "${!completions[@]}"; do
        mkdir -p "$(dirname "$prefix/${completions[$shell]}")"
        "$binaries/castrum" completion "$shell" >"$prefix/${completions[$shell]}"
    done
    install -D -m 644 -t "$prefix/share/doc/castrum" "$repository"/{LICENSE,docs/runbooks.md,blueprints/examples/castrum-watch.service}
    examples | while read -r file; do
        install -D -m 644 "$repository/blueprints/$file" "$prefix/share/castrum/$file"
    done
}

# Keeps files that others have added, such as a third-party provider.
uninstall_tree() {
    local prefix=$1
    for file in bin/castrum "${programs[@]/#/libexec/castrum/}" "${cross_built[@]/#/libexec/castrum/}" "${completions[@]}" share/doc/castrum/{LICENSE,runbooks.md,castrum-watch.service}; do
        rm -f "$prefix/$file"
    done
    rm -f "$prefix"/share/man/man1/castrum{,-*}.1
    examples | while read -r file; do
        rm -f "$prefix/share/castrum/$file"
    done
    for dir in "$prefix"/{libexec,share,share/doc}/castrum; do
        [ ! -d "$dir" ] || find "$dir" -type d -empty -delete
    done
}

# Moves the installed tree to the paths of Debian's policy, and builds the package.
build_deb() {
    local tree=$1 version=$2 level=$3 package=$4 root=$work/deb
    mkdir -p "$root/DEBIAN"
    mv "$tree" "$root/usr"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    mv "$root"/usr/share/doc/castrum/{LICENSE,copyright}
    gzip -9n "$root"/usr/share/man/man1/*
    cat >"$root/DEBIAN/control" <<CONTROL
Package: castrum
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: ${MAINTAINER:-Castrum maintainers <maintainers@castrum.invalid>}
Installed-Size: $(find "$root/usr" -type f -printf '%s\n' | awk '{ kib += int($1 / 1024) + 1 } END { print kib }')
Depends: ca-certificates, libc6 (>= $(getconf GNU_LIBC_VERSION | cut -d' ' -f2)), libgcc-s1
Recommends: debian-archive-keyring, git, iproute2, iptables, libvirt0, mmdebstrap, openssh-client
Suggests: qemu-utils
Section: admin
Priority: optional
Description: cluster provisioner for Kubernetes
 Castrum creates and operates a cluster from one declarative blueprint.
CONTROL
    find "$root" -exec touch --no-dereference --date "@$SOURCE_DATE_EPOCH" {} +
    local compression=(-Zgzip "-z$level")
    [ "$level" != 0 ] || compression=(-Znone)
    dpkg-deb --root-owner-group "${compression[@]}" --build "$root" "$package" >/dev/null
}

dist() {
    local binaries=$1 output=$2 level=${COMPRESSION:-9} version name tarball deb
    [[ $level == [0-9] ]] || fail "COMPRESSION is \`$level\`" 'use a level from 0 to 9'
    command -v dpkg-deb >/dev/null || fail '`dpkg-deb` is not installed' 'install the package `dpkg`'
    SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct)} ||
        fail 'the time of the last commit is unknown' 'set SOURCE_DATE_EPOCH'
    export SOURCE_DATE_EPOCH
    version=$("$binaries/castrum" --version | cut -d' ' -f2)
    name=castrum-$version-linux-$(uname -m)
    deb=castrum_${version}_$(dpkg --print-architecture).deb
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$output"

    install_tree "$binaries" "$work/$name"
    (cd "$work/$name" && find bin libexec share -type f -print0 | sort -z | xargs -0 sha256sum >SHA256SUMS)
    local compression=(--use-compress-program "gzip -n$level")
    tarball=$name.tar.gz
    [ "$level" != 0 ] || { compression=() tarball=$name.tar; }
    tar --create --force-local --file "$output/$tarball" "${compression[@]}" --format gnu --sort name \
        --mtime "@$SOURCE_DATE_EPOCH" --owner 0 --group 0 --numeric-owner --directory "$work" "$name"

    rm "$work/$name/SHA256SUMS"
    build_deb "$work/$name" "$version" "$level" "$output/$deb"
    (cd "$output" && sha256sum "$tarball" "$deb" >SHA256SUMS)
    printf '%s\n' "$output"/{"$tarball","$deb",SHA256SUMS}
}

case ${1:-}/$# in
install/2)
    require_binaries "$2"
    install_tree "$2" "$destination"
    ;;
uninstall/1) uninstall_tree "$destination" ;;
dist/3)
    require_binaries "$2"
    dist "$2" "$3"
    ;;
*) fail 'invalid arguments' "use \`$0 install BINARIES\`, \`$0 uninstall\` or \`$0 dist BINARIES OUTPUT\`" ;;
esac
