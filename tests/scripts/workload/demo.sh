# shellcheck shell=bash
# shellcheck disable=SC2154 # workload.sh sets the variables.
# Sourced by workload.sh for the blueprint demo.yaml, whose `apply` has installed the app and its database.
url=http://$(nodes public-agent address | sed -n 1p)/

counts_visits() {
    seen=$(curl --noproxy '*' --silent --show-error --max-time 10 "$url" 2>&1) || true
    [[ $seen =~ visit\ ([0-9]+) ]] && visit=${BASH_REMATCH[1]}
}
await 240 "the app to answer at $url" counts_visits

sql="SELECT count(*) FROM visits WHERE id = $visit"
stored=$("$castrum" kubectl -f "$blueprint" -- exec db-0 -- psql --tuples-only --no-align --command "$sql" </dev/null)
[[ $stored == 1 ]] || fail "the app answered with visit $visit, but the database does not have it"

cat <<END

app        $url
answers    $seen (stored in PostgreSQL)
END

# Prints the output of a command only if it fails.
quietly() {
    local output
    output=$("$castrum" "$@" -f "$blueprint" </dev/null 2>&1) || fail "\`castrum $*\` failed:"$'\n'"$output"
}
quietly backup create --release db
quietly backup verify
backups=$("$castrum" backup list -f "$blueprint" </dev/null 2>&1)
[[ $backups =~ restored\ in\ [^,]+,\ checked ]] || fail "no backup has been restored and checked:"$'\n'"$backups"

cat <<END
backup     ${BASH_REMATCH[0]} by PostgreSQL's own tools
try        $castrum kubectl -f $blueprint -- get pods --output wide
END
