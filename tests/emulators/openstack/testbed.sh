#!/bin/bash
# testbed.sh up | down | run COMMAND...: runs an OpenStack control plane on loopback.
#
# The services are the real Keystone, Nova, Placement, Neutron, Glance, Cinder and Octavia. The drivers in drivers/ replace the
# hypervisor, the switches, the storage and the load balancers. `run` starts the testbed if necessary, runs the command, and stops
# the testbed if it started it. The databases are kept in $CARGO_TARGET_DIR/openstack, so only the first start creates the schemas.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../../target}")
venv=$target/openstack-venv
python=$venv/bin/python
state=$target/openstack
etc=$state/etc
declare -A ports=([keystone]=25000 [placement]=28778 [glance]=29292 [neutron]=29696 [nova]=28774 [cinder]=28776 [octavia]=29876)
zones=(zone-a zone-b)
database=mysql+pymysql://root@127.0.0.1:23306

say() { echo "openstack: $* (${SECONDS}s)" >&2; }
sql() { mariadb --no-defaults --socket "$state/run/mariadb.sock" --execute "$1"; }
listens() { (: <"/dev/tcp/127.0.0.1/$1"); }
answers() { curl --silent --noproxy '*' --max-time 60 --output /dev/null "http://127.0.0.1:$1/"; }

# Prints the process groups of the running services. Their log tells them from processes that reuse a recorded id.
running() {
    local file
    for file in "$state"/run/*.pid; do
        if [[ -e $file && /proc/$(<"$file")/fd/1 -ef $state/log/$(basename "$file" .pid).log ]]; then cat "$file"; fi
    done
}

# start NAME COMMAND...: starts a service in its own process group.
start() {
    TESTBED_STATE=$state setsid "${@:2}" </dev/null >"$state/log/$1.log" 2>&1 8>&- &
    echo $! >"$state/run/$1.pid"
}

# await NAME COMMAND...: waits until the command succeeds, while the service is alive.
await() {
    local deadline=$((SECONDS + 600))
    until "${@:2}" &>/dev/null; do
        if ((SECONDS > deadline)) || ! kill -0 "$(<"$state/run/$1.pid")" 2>/dev/null; then
            echo "error: $1 did not start; see $state/log/$1.log" >&2
            return 1
        fi
        sleep 0.5
    done
}

# The scripts in the environment name the interpreter by the temporary path under which venv.sh built it.
manage() { "$python" "$venv/bin/$2" --config-file "$etc/$1.conf" "${@:3}"; }
daemon() { start "$1" "$python" "$venv/bin/$3" --config-file "$etc/$2.conf" "${@:4}"; }
api() {
    start "$1" "$python" "$venv/bin/uwsgi" --http-socket "127.0.0.1:${ports[$1]}" --module "$2:application" --threads 6 --master \
        --lazy-apps --need-app --die-on-term --buffer-size 65535 --add-header 'Connection: close' "${@:3}"
}

configure() {
    mkdir -p "$state"/{etc,log,run,data,python/testbed-0.dist-info}
    cp "$venv"/etc/{nova/api-paste.ini,glance/glance-api-paste.ini} "$etc"
    local service group
    for service in "${!ports[@]}"; do
        {
            cat "$here/etc/common.conf" "$here/etc/$service.conf"
            for group in keystone_authtoken service_user service_auth placement neutron nova; do
                printf '[%s]\n' "$group"
                cat "$here/etc/credentials.conf"
            done
        } | sed "s|@STATE@|$state|; s|@VENV@|$venv|; s|@DATABASE@|$database|; s|@SERVICE@|$service|" >"$etc/$service.conf"
    done
    cp "$etc/glance.conf" "$etc/glance-api.conf"
    cp "$here/drivers/entry_points.txt" "$state/python/testbed-0.dist-info"
    printf 'Name: testbed\nVersion: 0\n' >"$state/python/testbed-0.dist-info/METADATA"
    # Nova loads compute drivers only from its own package.
    ln -sf "$here/drivers/testbed_nova.py" "$(echo "$venv"/lib/*/site-packages/nova/virt)"
    export PYTHONPATH=$here/drivers:$state/python PYTHONDONTWRITEBYTECODE=1 PYTHONWARNINGS=ignore no_proxy=127.0.0.1
    export OS_{KEYSTONE,PLACEMENT,GLANCE,NEUTRON,NOVA}_CONFIG_DIR="$etc" OS_NEUTRON_CONFIG_FILES=neutron.conf
}

start_backends() {
    local options=(--no-defaults --user="$(id -un)" --datadir="$state/data/mariadb" --innodb-flush-method=nosync --debug-no-sync)
    [[ -d $state/data/mariadb ]] || mariadb-install-db "${options[@]}" --skip-test-db >"$state/log/mariadb.log" 2>&1
    start mariadb /usr/sbin/mariadbd "${options[@]}" --socket="$state/run/mariadb.sock" --bind-address=127.0.0.1 --port=23306 \
        --skip-grant-tables --max-connections=500 --innodb-flush-log-at-trx-commit=0
    export ERL_EPMD_PORT=24369 ERL_EPMD_ADDRESS=127.0.0.1
    start epmd epmd
    await epmd listens $ERL_EPMD_PORT
    rm -rf "$state/data/rabbitmq"
    start rabbitmq env HOME="$state/data" RABBITMQ_NODENAME=castrum@localhost RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 \
        RABBITMQ_NODE_PORT=25673 RABBITMQ_DIST_PORT=25674 RABBITMQ_MNESIA_BASE="$state/data/rabbitmq" RABBITMQ_LOG_BASE="$state/log" \
        RABBITMQ_CONF_ENV_FILE=/dev/null RABBITMQ_CONFIG_FILE="$etc/rabbitmq" RABBITMQ_ENABLED_PLUGINS_FILE="$etc/plugins" \
        RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS='+S 1 +sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}' \
        /usr/lib/rabbitmq/bin/rabbitmq-server
    await mariadb sql 'SELECT 1'
}

create_schema() {
    case $1 in
    keystone)
        local owner=(--keystone-user "$(id -un)" --keystone-group "$(id -gn)")
        manage keystone keystone-manage db_sync
        manage keystone keystone-manage fernet_setup "${owner[@]}"
        manage keystone keystone-manage bootstrap --bootstrap-password testbed --bootstrap-region-id RegionOne \
            --bootstrap-{public,internal}-url="http://127.0.0.1:${ports[keystone]}/v3"
        ;;
    nova)
        manage nova nova-manage api_db sync
        manage nova nova-manage cell_v2 map_cell0 --database_connection "$database/nova_cell0"
        manage nova nova-manage cell_v2 create_cell --name cell1
        manage nova nova-manage db sync
        ;;
    neutron) manage neutron neutron-db-manage upgrade heads ;;
    octavia) manage octavia octavia-db-manage upgrade head ;;
    *) manage "$1" "$1-manage" db sync ;;
    esac
}

create_schemas() {
    local name service
    local -A jobs
    for service in "${!ports[@]}"; do
        [[ -e $state/data/$service.schema ]] && continue
        for name in "$service"{,_api,_cell0}; do
            [[ $name == "$service" || $service == nova ]] || continue
            sql "DROP DATABASE IF EXISTS $name; CREATE DATABASE $name CHARACTER SET utf8mb3"
        done
        (create_schema "$service"; touch "$state/data/$service.schema") >"$state/log/$service-schema.log" 2>&1 &
        jobs[$service]=$!
    done
    for service in "${!jobs[@]}"; do
        wait "${jobs[$service]}" || { echo "error: cannot create a schema; see $state/log/$service-schema.log" >&2; return 1; }
    done
}

up() {
    [[ -e $state/run/ready && $(running | wc -l) == $(cat "$state"/run/*.pid | wc -l) ]] && return
    down
    "$here/../../scripts/packages.sh" openstack
    "$here/../../scripts/venv.sh" "$venv" "$here/requirements.txt" >/dev/null
    cmp --silent "$venv/stamp" "$state/stamp" || { rm -rf "$state"; install -D -m 644 "$venv/stamp" "$state/stamp"; }
    trap down EXIT
    started=yes
    configure
    start_backends
    create_schemas
    say "the databases are ready"

    api keystone keystone.wsgi.api
    await keystone answers "${ports[keystone]}"
    "$python" "$here/populate.py" catalog
    await rabbitmq listens 25673
    api placement placement.wsgi.api
    api glance glance.wsgi.api
    api neutron neutron.wsgi.api
    api nova nova.wsgi.osapi_compute
    api cinder cinder.wsgi.api --pyargv "--config-file $etc/cinder.conf"
    api octavia octavia.wsgi.api --pyargv "--config-file $etc/octavia.conf"
    local service zone
    await placement answers "${ports[placement]}"
    for service in nova-conductor nova-scheduler cinder-scheduler cinder-volume; do daemon $service "${service%-*}" $service; done
    for zone in "${zones[@]}"; do
        mkdir -p "$state/data/$zone"
        printf '[DEFAULT]\nhost = %s\nstate_path = %s\n' "$zone" "$state/data/$zone" >"$etc/$zone.conf"
        daemon "$zone" nova nova-compute --config-file "$etc/$zone.conf"
    done
    for service in "${!ports[@]}"; do await "$service" answers "${ports[$service]}"; done
    for zone in "${zones[@]}"; do await "$zone" test -e "$state/run/$zone.ready"; done
    [[ -e $state/data/populated ]] || manage nova nova-manage cell_v2 discover_hosts >"$state/log/discover-hosts.log" 2>&1
    "$python" "$here/populate.py" resources
    touch "$state/data/populated" "$state/run/ready"
    trap - EXIT
    say "the testbed is up; the logs are in $state/log"
}

# Only MariaDB has state that needs an orderly shutdown.
down() {
    local pid mariadb
    mariadb=$(cat "$state/run/mariadb.pid" 2>/dev/null || true)
    for pid in $(running); do
        if [[ $pid == "$mariadb" ]]; then kill "$pid"; else kill -KILL -- "-$pid"; fi
    done
    while [[ -n $(running) ]]; do sleep 0.2; done
    rm -rf "$state/run"
}

mkdir -p "$target"
exec 8>"$state.lock"
flock 8
case ${1:-} in
up | down) "$1" ;;
run)
    up
    [[ -z ${started:-} ]] || trap down EXIT
    exec 8>&-
    env -u PYTHONPATH "${@:2}"
    ;;
*) echo "usage: $0 up | down | run COMMAND..." >&2; exit 2 ;;
esac
