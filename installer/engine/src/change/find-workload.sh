# Prints the key of a volume or of a user's object, if this master's etcd has stored one. etcd's log and database contain
# keys as plain text, so this needs neither a quorum nor the API.
export LC_ALL=C
data=/var/lib/castrum/etcd
kinds='configmaps|cronjobs|daemonsets|deployments|jobs|persistentvolumeclaims|pods|secrets|services/specs|statefulsets'
namespaces='kube-system|kube-public|castrum-system'

[ -e $data ] || exit 0
{ grep -Rahoz -D skip -E "/registry/(persistentvolumes|($kinds)/[a-z0-9-]+)/[a-z0-9.-]+" $data || [ $? = 1 ] || echo 'unreadable data'; } |
    tr '\0' '\n' | grep -vE "/($namespaces)/|/kube-root-ca[.]crt$|/specs/default/kubernetes$" | head -n 1
