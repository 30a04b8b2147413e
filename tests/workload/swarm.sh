# shellcheck shell=bash
# Sourced by workload.sh. A service with two replicas on private agents must respond through the edge proxy, and a
# one-off job must complete. Without a public agent, the job runs on every agent and requests both replicas over the
# overlay network. A second run reuses the service.
docker=/opt/castrum/active/docker/store/usr/bin/docker
busybox=$(command -v busybox || true)
replicas=2

# on NODE COMMAND: runs a command on a node. Filters out sudo's harmless host name warning.
on() {
    "$castrum" node ssh "$1" -f "$blueprint" -- "$2" 2> >(grep -v '^sudo: unable to resolve host' >&2)
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cat >"$work/hello" <<'HELLO'
echo "hello from $(/bin/busybox hostname)" >/www/index.html
exec /bin/busybox httpd -f -p 8080 -h /www
HELLO
cat >"$work/probe" <<'PROBE'
for address; do
    until printf 'GET / HTTP/1.0\r\n\r\n' | /bin/busybox nc -w 3 "${address%/*}" 8080 | /bin/busybox grep -q 'hello from'; do
        /bin/busybox sleep 1
    done
done
PROBE
cat >"$work/Dockerfile" <<'DOCKERFILE'
FROM scratch
COPY busybox /bin/busybox
COPY hello probe /
WORKDIR /www
STOPSIGNAL SIGKILL
CMD ["/bin/busybox", "sh", "/hello"]
DOCKERFILE
[[ -n $busybox ]] && "$busybox" true || fail "busybox not found; install the package busybox-static"
cp "$busybox" "$work/busybox"
# The tag is a content hash and the registry is unreachable, so only the image built here can run.
tag=$(cat "$work/Dockerfile" "$work/hello" "$work/probe" "$work/busybox" | sha256sum | cut -c1-12)
image=localhost/castrum-hello:$tag

mapfile -t masters < <(nodes master name)
mapfile -t agents < <(nodes agent name)
mapfile -t edges < <(nodes public-agent address)
[[ ${#masters[@]} -gt 0 && ${#agents[@]} -gt 0 ]] ||
    fail "this test needs a master and a private agent; there are ${#masters[@]} and ${#agents[@]}"

# Build the image from scratch on every node that may run it.
for agent in "${agents[@]}"; do
    if ! on "$agent" "sudo $docker image inspect $image >/dev/null 2>&1" </dev/null; then
        tar -C "$work" -c Dockerfile hello probe busybox | on "$agent" "sudo $docker build --quiet --tag $image -" >/dev/null ||
            fail "the image was not built on $agent"
    fi
done
printf '%-10s %s\n' image "$image, built from scratch on ${agents[*]}"

manager=
for master in "${masters[@]}"; do
    if [[ $(on "$master" "sudo $docker info --format '{{.Swarm.ControlAvailable}}'" </dev/null) == true ]]; then
        manager=$master
        break
    fi
done
[[ -n $manager ]] || fail "none of ${masters[*]} manages the swarm"

swarm() {
    on "$manager" "sudo $docker $*" </dev/null
}

common="--detach --no-resolve-image --constraint engine.labels.castrum.role==agent"
label() {
    swarm "service inspect --format '{{index .Spec.Labels \"castrum.image-tag\"}}' hello 2>/dev/null" || true
}
if [[ $(label) != "$tag" ]]; then
    swarm "service rm hello >/dev/null 2>&1" || true
    swarm "service create $common --name hello --label castrum.image-tag=$tag --network castrum --endpoint-mode dnsrr \
        --replicas $replicas --hostname '{{.Service.Name}}-{{.Task.Slot}}' $image" >/dev/null ||
        fail "the service hello was not created"
fi

running() {
    seen=$(swarm "service ps hello --filter desired-state=running --format '{{.Name}} on {{.Node}}: {{.CurrentState}} {{.Error}}'")
    (($(grep -c ': Running ' <<<"$seen") == replicas))
}
await 180 "$replicas replicas of hello to run" running
placed=$(sed 's/.* on \(.*\): Running.*/\1/' <<<"$seen" | sort -u | xargs)
for node in $placed; do
    [[ " ${agents[*]} " == *" $node "* ]] || fail "hello runs on $node, which is not a private agent"
done
printf '%-10s %s\n' service "hello, $replicas replicas on $placed"

# Every edge proxy must reach every replica. Engines that start simultaneously, as after a power loss, retry gossip only
# once a minute, and cannot resolve service names until then.
for edge in "${edges[@]}"; do
    declare -A answered=()
    all_answer() {
        seen=$(curl --noproxy '*' --silent --show-error --max-time 3 --header 'Host: hello.castrum.test' "http://$edge/" 2>&1) || true
        [[ $seen =~ ^hello\ from\ (hello-[0-9]+)$ ]] && answered[${BASH_REMATCH[1]}]=1
        ((${#answered[@]} == replicas))
    }
    await 240 "all replicas of hello to answer through http://$edge/" all_answer
    printf '%-10s %s\n' answers "through http://$edge/ with 'Host: hello.castrum.test': $(printf '%s\n' "${!answered[@]}" | sort | xargs)"
done

# Run a one-off job. Remove it afterwards, so that the next run can create it again.
swarm "service rm castrum-test-job >/dev/null 2>&1" || true
job="--mode replicated-job $image /bin/busybox true" tasks=1
if ((${#edges[@]} == 0)); then
    ids=$(swarm "service ps hello --filter desired-state=running --quiet" | xargs)
    addresses=$(swarm "inspect --format '{{index (index .NetworksAttachments 0).Addresses 0}}' $ids" | xargs)
    job="--mode global-job --network castrum $image /bin/busybox sh /probe $addresses" tasks=${#agents[@]}
fi
swarm "service create $common --name castrum-test-job --restart-condition none $job" >/dev/null || fail "the job was not created"
complete() {
    seen=$(swarm "service ps castrum-test-job --format '{{.Name}} on {{.Node}}: {{.CurrentState}} {{.Error}}'")
    [[ $seen != *": Failed "* && $seen != *": Rejected "* ]] || fail "the job has failed: $seen"
    (($(grep -c ': Complete ' <<<"$seen") >= tasks))
}
await 180 "the job to complete" complete
swarm "service rm castrum-test-job" >/dev/null
printf '%-10s %s\n' job "completed on $(sed 's/.* on \(.*\): Complete.*/\1/' <<<"$seen" | sort | xargs)"
((${#edges[@]} > 0)) || printf '%-10s %s\n' answers "from $addresses to every agent"
