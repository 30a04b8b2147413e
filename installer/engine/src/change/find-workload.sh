# Prints a local volume of this node, or the key of a user's object in its etcd. Fails if it cannot tell. etcd's log and
# database contain keys as plain text, so this needs neither a quorum nor the API.
export LC_ALL=C
base=/var/lib/castrum
kinds='configmaps|cronjobs|daemonsets|deployments|jobs|persistentvolumeclaims|pods|secrets|services/specs|statefulsets'
found() { echo "$1" && exit; }

for volume in "$base"/volumes/pvc-* "$base"/volume-data/pvc-*; do
    [ ! -e "$volume" ] || found "$volume"
done

if [ -e $base/etcd.initialized ] && [ ! -d $base/etcd/member/member/wal ]; then
    echo "etcd has run, but its data is not in $base/etcd" >&2
    exit 1
fi
[ -e $base/etcd ] || exit 0

keys=$(grep -Raho -D skip -E "/registry/(persistentvolumes|($kinds)/[a-z0-9-]+)/[a-z0-9.-]+" $base/etcd) || [ $? = 1 ] || exit 1
for key in $keys; do
    # In a transaction's comparison, the key is followed by the protobuf tag of `mod_revision`, which is the character 0.
    case ${key%0} in
    */kube-system/* | */kube-public/* | */castrum-system/* | */castrum-https/*) ;;
    */kube-root-ca.crt | */specs/default/kubernetes) ;;
    *) found "$key" ;;
    esac
done
