# The directories that a node writes to. This file precedes claim.sh and release.sh.
# /opt/castrum is last, because an interrupted release still needs its programs.
OWN_DIRECTORIES='/var/lib/castrum /var/log/castrum /opt/castrum'
KUBERNETES_DIRECTORIES='/var/lib/kubelet /var/log/pods /var/log/containers /var/log/kubernetes /usr/libexec/kubernetes'
CNI_DIRECTORIES='/etc/cni/net.d /etc/cni /var/lib/cni/results /var/lib/cni'

# The kernel escapes a space in a path as `\040`.
mount_points() { printf '%b\n' "$(cut -d ' ' -f 2 /proc/self/mounts | sed 's/\\/\\0/g')"; }
