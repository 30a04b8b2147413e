#!/bin/bash
# mirror.sh STORE...: fills ./mirror with releases in the layout of each upstream project.
#
# The programs come from Debian testing and from the stores of nodes, so they are older than the versions in the paths.
set -euo pipefail
stores=("$@")
mirror=$PWD/mirror
mkdir programs
cd programs
# shellcheck source=/dev/null
source "$(dirname "$0")/../../scripts/apt.sh" forky
apt-get download -qq containerd containernetworking-plugins etcd-client etcd-server runc
for package in *.deb; do dpkg-deb --extract "$package" .; done
usr=$PWD/usr

enter() { mkdir -p "$mirror/$1" && cd "$mirror/$1"; }
directory_of() { find "${stores[@]}" -type f -path "*/bin/$1" -printf %h -quit; }

# publish ARCHIVE CHECKSUMS TAR_ARGUMENT...
publish() {
    tar --create --use-compress-program 'gzip -1' --file "$1" "${@:3}"
    sha256sum "$1" >>"$2"
}

enter kubernetes/v1.35.2/bin/linux/amd64
printf v1.35.2 >"$mirror/kubernetes/stable-1.35.txt"
for program in kube-{apiserver,controller-manager,proxy,scheduler} kubectl kubelet; do
    cp "$(directory_of "$program")/$program" .
    sha256sum "$program" | head -c 64 >"$program.sha256"
done

enter containerd/v2.3.9
publish containerd-static-2.3.9-linux-amd64.tar.gz{,.sha256sum} -C "$usr" bin/{containerd,containerd-shim-runc-v2,ctr}

enter cni-plugins/v1.10.0
publish cni-plugins-linux-amd64-v1.10.0.tgz{,.sha256} -C "$usr/lib/cni" .

enter coredns/v1.15.0
publish coredns_1.15.0_linux_amd64.tgz{,.sha256} -C "$(directory_of coredns)" coredns

enter traefik/v3.7.23
publish traefik_v3.7.23_{linux_amd64.tar.gz,checksums.txt} -C "$(directory_of traefik)" traefik

for version in 3.5.32 3.6.18; do
    enter "etcd/v$version"
    name=etcd-v$version-linux-amd64
    publish "$name.tar.gz" SHA256SUMS -C "$usr/bin" --transform "s,^,$name/," etcd etcdctl etcdutl
    # The programs must differ, or the second version would restart nothing.
    echo >>"$usr/bin/etcd"
done

# Upstream's runc is static. Debian's needs the node's libseccomp, which Castrum would refuse, so a script carries it.
enter runc/v1.4.5
cat - "$usr/sbin/runc" >runc.amd64 <<'SCRIPT'
#!/bin/sh
[ -e /opt/runc ] || { tail -n +4 "$0" >/opt/runc.$$ && chmod +x /opt/runc.$$ && mv /opt/runc.$$ /opt/runc; }
exec /opt/runc "$@"
SCRIPT
printf -- '-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA512\n\n%s\n-----BEGIN PGP SIGNATURE-----\n' "$(sha256sum runc.amd64)" >runc.sha256sum
