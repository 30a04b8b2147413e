# Runs this pod's member of the etcd cluster that holds the filers' metadata. The filers' own replication is not used:
# it is asynchronous, and a filer can miss the changes that were made while it was down.
. /config/common.sh
trap exit TERM

cluster= others=
for pod in $pods; do
  cluster=$cluster,$pod=https://$pod.$domain:2380
  [ "$pod" = "$HOSTNAME" ] || others=$others,https://$pod.$domain:2379
done
member() {
  etcdctl --endpoints="${others#,}" --cacert=/tmp/ca.crt --cert=/tmp/tls.crt --key=/tmp/tls.key member "$@"
}

has_quorum() {
  member list --command-timeout=3s >/dev/null 2>&1
}

# Changes when the files are restored or moved.
identity() {
  echo "$self" "$(stat -c %i /data/etcd /data/identity)"
}

# A pod listens on this port while it waits with copied files.
copied_port=2381
all_are_copied() {
  for pod in $pods; do
    nc -w 3 "$pod.$domain" $copied_port </dev/null 2>/dev/null || return
  done
}

# Copied files may be older than those of the other pods, and have other host names, so they must not take part in
# Raft. This pod gets the metadata from a running majority. If all pods have copies, the first starts a new cluster.
replace_copied_member() {
  nc -ll -p $copied_port -e true &
  rm -rf /data/etcd.new
  until has_quorum; do
    if [ "${HOSTNAME##*-}" = 0 ] && all_are_copied; then
      etcdctl snapshot restore /data/etcd/member/snap/db --skip-hash-check --data-dir=/data/etcd.new --name="$HOSTNAME" \
        --initial-cluster="$HOSTNAME=https://$self:2380" --initial-advertise-peer-urls="https://$self:2380"
      break
    fi
    echo "this volume was restored or moved: waiting for a majority of the pods, or for all volumes to be restored"
    sleep 1
  done
  kill $!
  wait

  rm -rf /data/etcd /data/master /data/members
  [ ! -d /data/etcd.new ] || mv /data/etcd.new /data/etcd
  rm /data/identity
}

# Adds this member to the running cluster, and saves the peer URLs of all members.
join() {
  members=$(member list) || return
  # Only a member that has run has a client URL. It has lost its data, so it must join again with a new ID.
  if lost=$(echo "$members" | grep -F "//$self:2379"); then
    member remove "${lost%%,*}" && members=$(member list) || return
  fi
  echo "$members" | grep -qF "//$self:2380" || members=$(member add "$HOSTNAME" --peer-urls="https://$self:2380") || return
  echo "$members" | grep -oE 'https://[a-z0-9.-]+:2380' | sort -u >/data/members
}

if [ -s /data/identity ] && [ "$(cat /data/identity)" != "$(identity)" ]; then
  replace_copied_member
fi

# A pod that has volumes never starts an empty cluster.
state=new
if [ -d /data/etcd/member/wal ]; then
  rm -f /data/members
elif [ -d /data/volumes ] || has_quorum; then
  state=existing
  # A cluster of two has no quorum until this member runs, so a restart needs the saved URLs.
  until join || [ -s /data/members ]; do sleep 1; done
  cluster=$(sed -E 's|https://([^.]+).*|,\1=&|' /data/members | tr -d '\n')
fi

if [ ! -s /data/identity ]; then
  [ -d /data/etcd ] || mkdir -m 0700 /data/etcd
  identity >/data/identity
  sync /data/identity
fi

exec etcd --name="$HOSTNAME" --data-dir=/data/etcd --log-level=warn \
  --initial-cluster="${cluster#,}" --initial-cluster-state=$state \
  --listen-peer-urls=https://0.0.0.0:2380 --initial-advertise-peer-urls="https://$self:2380" \
  --listen-client-urls=https://0.0.0.0:2379,http://127.0.0.1:2378 --advertise-client-urls="https://$self:2379" \
  --client-cert-auth --trusted-ca-file=/tmp/ca.crt --cert-file=/tmp/tls.crt --key-file=/tmp/tls.key \
  --peer-client-cert-auth --peer-trusted-ca-file=/tmp/ca.crt --peer-cert-file=/tmp/tls.crt --peer-key-file=/tmp/tls.key \
  --heartbeat-interval=250 --election-timeout=2500 \
  --auto-compaction-retention=10m --quota-backend-bytes=$((8 << 30))
