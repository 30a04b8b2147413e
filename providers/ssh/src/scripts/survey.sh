# Prints `KEY VALUE` lines from which `castrum init` derives a blueprint. Changes nothing.
export PATH="$PATH:/usr/sbin:/sbin"
# Cloned machines may share their machine ID, and containers share the boot ID.
echo "identity $(cat /proc/sys/kernel/random/boot_id) $(readlink /proc/self/ns/pid)"
echo "machine $(uname -m)"
ip -4 -oneline route show table all | sed 's/^/route /'
# An interface's further addresses are virtual or belong to the hosting company, so only the first can be a node address.
ip -4 -oneline address show up scope global | awk '!seen[$2]++ { sub("/.*", "", $4); print "address " $4 }'
