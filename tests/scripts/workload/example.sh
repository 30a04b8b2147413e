# shellcheck shell=bash
# Sourced by workload.sh. Requests the page of the example stack from every node.
answers() {
    seen=$(curl --noproxy '*' --silent --show-error --fail --max-time 10 "http://$address/" 2>&1) && [[ $seen == *" from "* ]]
}

for address in $(nodes master address) $(nodes agent address) $(nodes public-agent address); do
    await 120 "the page at http://$address/" answers
    printf '%-10s %s\n' answers "http://$address/: $seen"
done
