#!/bin/bash
# build.sh DIR: builds the end-to-end tests of Kubernetes from Debian 12's source package, into DIR/bin.
set -euo pipefail
archive=kubernetes_1.20.5+really1.20.2.orig.tar.gz
checksum=b83c0780efb182d928dc63d46488a847f161f04e40a94b96bf5247dd671ecdfc

here=$(dirname "$(realpath "$0")")
stamp=$(sha256sum <"$0")
mkdir -p "$1"
cd "$1"
[[ $(cat bin/stamp 2>/dev/null) != "$stamp" ]] || exit 0
# shellcheck source=/dev/null
source "$here/../../scripts/apt.sh" bookworm
out=$PWD
source=$out/src/k8s.io/kubernetes

download() {
    local url=$DEBIAN_MIRROR/pool/main/k/kubernetes/$archive package
    /usr/lib/apt/apt-helper -qq download-file "$url" "$archive" "SHA256:$checksum"
    rm -rf bin go src ./*.deb
    mkdir -p bin "$source"
    tar -xf "$archive" -C "$source" --strip-components 1

    # Two tests expect the messages of the kubectl of their own version.
    apt-get download -qq kubernetes-client
    dpkg-deb --fsys-tarfile kubernetes-client_*.deb | tar -x -C bin --strip-components 3 ./usr/bin/kubectl

    apt-get download -qq golang-1.19-{go,src}
    for package in golang-*.deb; do dpkg-deb --extract "$package" go; done
}

# No change lets a cluster pass that the current suite would fail.
adapt() {
    # Service accounts have had no token Secret since Kubernetes 1.24.
    sed -i 's/return len(t.Secrets) > 0, nil/return t != nil, nil/' framework/util.go

    # The tests use host paths and privileged pods. Current versions of the suite set this label themselves.
    sed -i '/labels\["e2e-run"\]/a labels["pod-security.kubernetes.io/enforce"] = "privileged"' framework/util.go

    # A DaemonSet now replaces a deleted pod as soon as it has stopped. Current versions of the suite do not count that pod either.
    sed -i '/^func checkDaemonPodsImageAndAvailability/,/^}/ s/if !metav1.IsControlledBy/if pod.DeletionTimestamp != nil || !metav1.IsControlledBy/' \
        apps/daemon_set.go
    sed -i '/^func listDaemonPods/,/^}/ s/ListOptions{/&FieldSelector: "status.phase!=Succeeded,status.phase!=Failed", /' apps/daemon_set.go

    # Upstream's build embeds the test data. This one reads it from the source tree.
    cat >generated/assets.go <<GO
package generated

import "os"

func Asset(name string) ([]byte, error) { return os.ReadFile("$source/" + name) }

func AssetNames() []string { return nil }
GO
}

# Removes the tests that need a cloud's SDK, the kubelet's code or the internet. This halves the build, and loses no conformance test.
trim() {
    sed -i -E '\#_ ".*/(providers/.*|client/auth)"#d' e2e.go
    sed -i -E '\#_ ".*/e2e/(autoscaling|cloud|lifecycle.*|storage/external|ui|windows)"#d' e2e_test.go
    find storage -maxdepth 1 -name '*.go' ! -name empty_dir_wrapper.go ! -name subpath.go -delete
    rm storage/utils/ebs.go node/recreate_node.go instrumentation/imports.go scheduling/{nvidia-gpus,ubernetes_lite_volumes}.go \
        network/{network_tiers,firewall,ingress_scale}.go

    sed -i 's/kubelet\.MaxContainerBackOff/(300 * time.Second)/g' common/pods.go
    sed -i '/^var _ = SIGDescribe("Loadbalancing: L7"/,/^var _ = SIGDescribe("Ingress API"/ { /Ingress API/!d }' network/ingress.go
    perl -0pi -e 's{^\tginkgo\.It\(.*?^\t\}\)\n}{ index($&, "gce.Get") < 0 ? $& : "" }gems' network/service.go
    perl -0pi -e 's{^\tginkgo\.BeforeEach\(.*?^\t\}\)\n}{}ms' network/networking.go

    # Go refuses unused imports.
    perl -0pi -e '
        (my $code = $_) =~ s{^\s*//.*}{}gm;
        s{^\t(?:(\w+) )?"(?:\S*/)?(\w+)"\n}{ my ($line, $name) = ($&, $1 // $2); $code =~ /[^\w."\/]$name\.[A-Z]/ ? $line : "" }gem;
    ' common/pods.go network/{ingress,service,networking}.go
}

compile() {
    export GOROOT=$out/go/usr/lib/go-1.19
    export PATH=$GOROOT/bin:$PATH GOPATH=$out GOCACHE=$out/cache GO111MODULE=off CGO_ENABLED=0 GOGC=800
    local flags=(-tags providerless -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w')
    go test "${flags[@]}" -c -vet=off -o "$out/bin/e2e.test" ./test/e2e
    go build "${flags[@]}" -o "$out/bin" ./test/images/{agnhost,nonewprivs} ./vendor/github.com/onsi/ginkgo/ginkgo ./vendor/k8s.io/sample-apiserver
    gcc -static -Os -o "$out/bin/pause" build/pause/linux/pause.c
}

echo "building the Kubernetes test suite, which takes about 6 CPU-minutes"
download
cd "$source/test/e2e"
adapt
trim
cd "$source"
compile
rm -rf "$out/cache" "$out/go" "$out"/*.deb
echo "$stamp" >"$out/bin/stamp"
