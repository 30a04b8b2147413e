# Runs a master, a volume server, a filer and an S3 gateway in one process.
. /config/common.sh
trap exit TERM

# `weed server` sends every gRPC call for one of its own port numbers to itself, whatever the host
# (`resolveLocalGrpcSocket` in weed/pb/grpc_client_server.go). Each pod therefore adds its ordinal to the ports.
ordinal=${HOSTNAME##*-}
masters=
for pod in $pods; do
  masters=$masters,$pod.$domain:$((9333 + ${pod##*-}))
done

# Filers that start together would each invent an ID for the empty store, and then copy metadata to each other as if
# their stores were separate (`setOrLoadFilerStoreSignature` in weed/filer/filer.go). The ID is any four bytes.
until etcdctl --endpoints=127.0.0.1:2378 put filer.store.id etcd >/dev/null 2>&1; do
  echo "waiting for a majority of the etcd members"
  sleep 1
done

mkdir -p /data/master /data/volumes
# SeaweedFS 4.18 cannot flush the writes of its S3 gateway: the rule `fs.configure -fsync` covers only uploads through the
# filer, and neither the replica nor the index. With this attribute, which new files inherit, the kernel flushes every write.
chattr -R +S /data/volumes || echo "warning: the volume's file system has no synchronous files, so writes are not flushed"

# Every bucket needs volumes of its own, so free disk space is the limit and not their number.
exec weed -config_dir=/config -logtostderr server -ip="$self" -ip.bind=0.0.0.0 \
  -master.port=$((9333 + ordinal)) -master.dir=/data/master -master.peers="${masters#,}" \
  -master.defaultReplication=001 -master.volumeSizeLimitMB=1024 -master.electionTimeout=3s \
  -volume.port=$((8080 + ordinal)) -dir=/data/volumes -volume.max=100000 -volume.preStopSeconds=0 \
  -filer -filer.port=$((8888 + ordinal)) \
  -s3 -s3.port=8333 -s3.port.grpc=$((18333 + ordinal)) -s3.port.iceberg=0 -s3.iam=false \
  -s3.allowDeleteBucketNotEmpty=false
