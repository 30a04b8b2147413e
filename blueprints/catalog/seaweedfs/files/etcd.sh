# Runs this pod's member of the etcd cluster that holds the filers' metadata. The filers' own replication is not used:
# it is asynchronous, and a filer can miss the changes that were made while it was down.
. /config/common.sh

cluster= others=
for pod in $pods; do
  cluster=$cluster,$pod=https://$pod.$domain:2380
  [ "$pod" = "$HOSTNAME" ] || others=$others,https://$pod.$domain:2379
done
member() {
  etcdctl --endpoints="${others#,}" --cacert=/tmp/ca.crt --cert=/tmp/tls.crt --key=/tmp/tls.key member "$@"
}

state=new
if [ ! -d /data/etcd/member ] && members=$(member list --command-timeout=3s 2>/dev/null); then
  state=existing
  # Only a member that has run has a client URL. It has lost its volume, so it must join again with a new ID.
  if lost=$(echo "$members" | grep -F "//$self:2379"); then
    member remove "${lost%%,*}"
  fi
  member list | grep -qF "//$self:2380" || member add "$HOSTNAME" --peer-urls="https://$self:2380"
fi

exec etcd --name="$HOSTNAME" --data-dir=/data/etcd --log-level=warn \
  --initial-cluster="${cluster#,}" --initial-cluster-state=$state \
  --listen-peer-urls=https://0.0.0.0:2380 --initial-advertise-peer-urls="https://$self:2380" \
  --listen-client-urls=https://0.0.0.0:2379,http://127.0.0.1:2378 --advertise-client-urls="https://$self:2379" \
  --client-cert-auth --trusted-ca-file=/tmp/ca.crt --cert-file=/tmp/tls.crt --key-file=/tmp/tls.key \
  --peer-client-cert-auth --peer-trusted-ca-file=/tmp/ca.crt --peer-cert-file=/tmp/tls.crt --peer-key-file=/tmp/tls.key \
  --heartbeat-interval=250 --election-timeout=2500 \
  --auto-compaction-retention=10m --quota-backend-bytes=$((8 << 30))
