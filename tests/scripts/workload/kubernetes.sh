# shellcheck shell=bash
# shellcheck disable=SC2154 # workload.sh sets the variables.
# Sourced by workload.sh. Deploys the example app, and requests both replicas through every public agent.
app=$(realpath --relative-to=. "$here/../../blueprints/examples/apps/hello.yaml")
replicas=2

kubectl() {
    "$castrum" kubectl -f "$blueprint" -- "$@" </dev/null
}

mapfile -t edges < <(nodes public-agent address)
((${#edges[@]} > 0)) || fail "the app needs a public agent for its Ingress; add a group with that role to $blueprint"

kubectl apply --filename "$app" >/dev/null
kubectl rollout status deployment/hello --timeout=5m >/dev/null || fail "the app did not start: $(kubectl describe pods --selector app=hello)"
placed=$(kubectl get pods --selector app=hello --output 'jsonpath={range .items[*]}{.spec.nodeName}{"\n"}{end}' | sort -u | xargs)
printf '%-10s %s\n' app "$app, $replicas replicas on $placed"

for edge in "${edges[@]}"; do
    declare -A answered=()
    all_answer() {
        seen=$(curl --noproxy '*' --silent --show-error --max-time 3 "http://$edge/" 2>&1) || true
        [[ $seen =~ ^hello\ from\ (hello-[a-z0-9-]+)$ ]] && answered[${BASH_REMATCH[1]}]=1
        ((${#answered[@]} == replicas))
    }
    await 240 "all replicas of hello to answer through http://$edge/" all_answer
    printf '%-10s %s\n' answers "through the Ingress at http://$edge/: $(printf '%s\n' "${!answered[@]}" | sort | xargs)"
done

cat <<EOF

Try next:
  curl http://${edges[0]}/
  $castrum kubectl -f $blueprint -- get pods --output wide
EOF
