#!/bin/bash
# images.sh DIR: writes substitutes for the suite's images to DIR/images/NAME:TAG, in the format of `docker save`.
# They consist of Debian packages and the programs of build.sh, so the tests need no outside registry.
set -euo pipefail

here=$(dirname "$(realpath "$0")")
stamp=$(cat "$0" "$1/bin/stamp" | sha256sum)
cd "$1"
[[ $(cat images.stamp 2>/dev/null) != "$stamp" ]] || exit 0
# shellcheck source=/dev/null
source "$here/../../scripts/apt.sh" bookworm
bin=$PWD/bin images=$PWD/images data=$PWD/src/k8s.io/kubernetes/test/images
rm -rf images layers
mkdir images layers
cd layers

# packages LAYER PACKAGE...: extracts the packages and the libraries that they need.
packages() {
    local layer=$1 libraries
    shift
    mkdir "$layer" "$layer.debs"
    mapfile -t libraries < <(apt-cache depends --recurse --important "$@" | grep -E '^(lib|zlib|bind9-libs)[^:]*$' | grep -v -e perl -e pam)
    (cd "$layer.debs" && apt-get download -qq "$@" "${libraries[@]}")
    for package in "$layer.debs"/*; do dpkg-deb --extract "$package" "$layer"; done
    rm -rf "${layer:?}/usr/share"
}

# image NAME:TAG CONFIG LAYER...: CONFIG has the JSON fields of the image's configuration.
image() {
    local name=$1 config=$2 files='' digests=''
    shift 2
    for layer; do
        [[ -e $layer.tar ]] || tar -C "$layer" -cf "$layer.tar" .
        files+=",\"$layer.tar\""
        digests+=",\"sha256:$(sha256sum "$layer.tar" | cut -d' ' -f1)\""
    done
    cat >config.json <<JSON
{"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [${digests#,}]},
 "config": {"Env": ["PATH=/usr/local/bin:/usr/bin:/bin:/sbin"], "Labels": {"name": "$name"}, $config}}
JSON
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name\"], \"Layers\": [${files#,}]}]" >manifest.json
    tar -cf "$images/$name" manifest.json config.json "${@/%/.tar}"
}

install -D "$(command -v busybox)" busybox/bin/busybox
busybox --list | grep -vx busybox | xargs -I{} ln -s busybox busybox/bin/{}
install -d -m 1777 busybox/tmp
mkdir busybox/etc
printf '%s\n' root:x:0:0::/:/bin/sh nobody:x:65534:65534::/:/bin/sh >busybox/etc/passwd
image busybox:1.29 '"Cmd": ["sh"]' busybox

install -D "$bin/pause" pause/pause
image pause:3.2 '"Entrypoint": ["/pause"]' pause

mkdir -p web/usr/local/apache2/htdocs
echo '<html><body><h1>It works!</h1></body></html>' >web/usr/local/apache2/htdocs/index.html
for name in httpd:2.4.{38,39}-alpine nginx:1.{14,15}-alpine; do
    image "$name" '"Cmd": ["sh", "-c", "trap exit TERM; httpd -f -h /usr/local/apache2/htdocs & wait"]' busybox web
done

packages tools bash bind9-dnsutils curl iproute2 libc-bin netcat-openbsd
ln -s nc.openbsd tools/bin/nc
# The shell of BusyBox would prefer its own `nc` and `ip`.
ln -s bash tools/bin/sh
image jessie-dnsutils:1.0 '"Cmd": ["bash"]' busybox tools

install -D -t agnhost "$bin/agnhost" "$data"/agnhost/porter/localhost.{crt,key}
ln -s agnhost agnhost/agnhost-2
mkdir agnhost/uploads
image agnhost:2.21 '"Entrypoint": ["/agnhost"], "Cmd": ["pause"]' busybox tools agnhost

cp -r "$data/nautilus/html" nautilus
image nautilus:1.0 '"Entrypoint": ["/agnhost", "test-webserver"]' busybox tools agnhost nautilus

install -D -m 4755 "$bin/nonewprivs" nonewprivs/nonewprivs
image nonewprivs:1.0 '"Cmd": ["/nonewprivs"]' nonewprivs

packages etcd etcd-server
install -d etcd/usr/local/bin
mv etcd/usr/bin/etcd etcd/usr/local/bin
image etcd:3.4.13-0 '"Cmd": ["etcd"]' busybox etcd

# The cluster no longer serves the version of the flow control API that this program would watch.
install -D -t apiserver "$bin/sample-apiserver"
image sample-apiserver:1.17 '"Entrypoint": ["/sample-apiserver", "--feature-gates=APIPriorityAndFairness=false"]' busybox apiserver

cd ..
rm -rf layers
echo "$stamp" >images.stamp
