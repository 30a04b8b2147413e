#!/bin/bash
# run.sh CASTRUM CHECK LOG_DIR [VERSION]: creates a cluster of upstream Kubernetes on `local` nodes, serves the example app,
# runs one check, and destroys the cluster. It needs root and the internet.
#
# CHECK is `workload`, `conformance` or the name of an add-on. VERSION defaults to the current stable release.
set -euo pipefail
(($# >= 3)) || { echo "usage: $0 CASTRUM CHECK LOG_DIR [VERSION]" >&2; exit 64; }
here=$(dirname "$(realpath "$0")")
program=$(realpath "$1")
check=$2
logs=$(realpath -m "$3")
version=${4:-}
architecture=$(dpkg --print-architecture)
releases=https://dl.k8s.io/release

fail() {
    echo "error: $*" >&2
    exit 1
}

castrum() { "$program" "$@" </dev/null; }
kubectl() { castrum kubectl -- "$@"; }
fetch() { curl --fail --silent --show-error --location --retry 5 "$@"; }

# retry COMMAND...: repeats a command for up to 5 minutes. Webhooks and scrapes start some time after their pods are ready.
retry() {
    local deadline=$((SECONDS + 300))
    until "$@"; do
        ((SECONDS < deadline)) || fail "\`$*\` did not succeed within 5 minutes"
        sleep 5
    done
}

# download URL: writes the file to the current directory, and verifies it against upstream's checksum.
download() {
    fetch --remote-name "$1"
    echo "$(fetch "$1.sha256")  ${1##*/}" | sha256sum --check --strict
}

check_workload() {
    castrum plan --detailed-exitcode
}

check_conformance() {
    local running
    running=$(kubectl get --raw /version | python3 -c 'import json, sys; print(json.load(sys.stdin)["gitVersion"])')
    download "$releases/$running/kubernetes-test-linux-$architecture.tar.gz"
    download "$releases/$running/bin/linux/$architecture/kubectl"
    chmod +x kubectl
    tar --extract --file "kubernetes-test-linux-$architecture.tar.gz" kubernetes/test/bin/e2e.test
    castrum kubeconfig --ttl 8h --out admin.yaml
    kubernetes/test/bin/e2e.test --provider=skeleton --kubeconfig="$PWD/admin.yaml" --kubectl-path="$PWD/kubectl" \
        --non-blocking-taints=node-role.kubernetes.io/control-plane,node-role.kubernetes.io/public-agent \
        --ginkgo.focus='\[Conformance\]' --ginkgo.fail-on-empty --ginkgo.timeout=4h --ginkgo.no-color --report-dir="$logs"
}

check_cert_manager() {
    retry kubectl apply --filename "$here/cert-manager.yaml"
    kubectl wait certificate/hello --for=condition=Ready --timeout=5m
}

# Cilium has an endpoint only for the pods that it has connected.
check_cilium() {
    kubectl rollout status daemonset/cilium --namespace kube-system --timeout=5m
    [[ $(kubectl get ciliumendpoints --output name) == */hello-* ]] || fail "Cilium does not manage the app's pods"
}

check_cloudnative_pg() {
    retry kubectl apply --filename "$here/cloudnative-pg.yaml"
    kubectl wait clusters.postgresql.cnpg.io/db --for='jsonpath={.status.readyInstances}=2' --timeout=10m
    retry has_replica
}

has_replica() {
    local sql="SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
    [[ $(kubectl exec db-1 --container postgres -- psql --tuples-only --no-align --command "$sql") == 1 ]]
}

check_kube_prometheus_stack() {
    retry scrapes_all_nodes
}

scrapes_all_nodes() {
    local prometheus=/api/v1/namespaces/monitoring/services/prometheus-operated:9090/proxy
    kubectl get --raw "$prometheus/api/v1/query?query=node_uname_info" |
        python3 -c 'import json, sys; sys.exit(len(json.load(sys.stdin)["data"]["result"]) != 4)'
}

check_metallb() {
    retry kubectl apply --filename "$here/metallb.yaml"
    retry curl --noproxy '*' --fail --silent --show-error --max-time 5 http://10.213.0.240:8081/
}

check_metrics_server() {
    retry kubectl top node agents-1
    retry kubectl top pods --selector app=hello
}

clean_up() {
    local status=$?
    # A second signal must not interrupt `destroy`.
    trap '' HUP INT TERM
    set +e
    ((status == 0)) || timeout 5m "$program" support-bundle --out "$logs/support-$$.tar.gz" </dev/null
    chmod -R a+rX "$logs"
    castrum destroy --yes || fail "the cluster may remain; as root, run \`XDG_CONFIG_HOME=$project/config $program destroy\` in $project"
    rm -rf "$project"
    exit "$status"
}

declare -F "check_${check//-/_}" >/dev/null || fail "there is no check named \`$check\`; see docs/testing.md"
[[ -n $version ]] || version=$(fetch "$releases/stable.txt")
mkdir -p "$logs"

project=$(mktemp -d /var/tmp/castrum-upstream.XXXXXX)
cd "$project"
export XDG_CONFIG_HOME=$project/config CASTRUM_BLUEPRINT=$project/cluster.yaml
sed -e "s/@VERSION@/${version#v}/" -e "s/@ARCHITECTURE@/$architecture/" "$here/cluster.yaml" >cluster.yaml
if [[ $check != workload && $check != conformance ]]; then
    echo "software: { $check: { chart: castrum/$check } }" >>cluster.yaml
fi
castrum validate

trap clean_up EXIT
trap 'exit 130' HUP INT TERM
castrum apply --yes
"$here/../../scripts/workload.sh" "$program" "$CASTRUM_BLUEPRINT"
"check_${check//-/_}"
castrum wait-for healthy
echo "$check passed with Kubernetes $version on $architecture"
