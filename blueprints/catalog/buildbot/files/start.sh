# Runs the `master` or the `worker`. This shell stays PID 1 to reap the processes that Git and builds leave behind.
set -eu

trap 'kill $!; wait; exit' TERM
# The image has no compiled Python modules and no bundle of certificate authorities.
export PYTHONPYCACHEPREFIX=/tmp/pycache
if [ ! -e /etc/ssl/certs/ca-certificates.crt ]; then
  cat /usr/share/ca-certificates/mozilla/*.crt >/etc/ssl/certs/ca-certificates.crt
fi

if [ "$1" = master ]; then
  ln -sf /config/master.tac /data/buildbot.tac
  ln -sf /config/master.cfg /data/master.cfg
  # A backup or a power cut can catch Git with lock files, which would block every poll.
  [ ! -d /data/repositories ] || find /data/repositories -type f -name '*.lock' -exec rm {} +
  buildbot upgrade-master --quiet /data &
  wait $!
elif [ ! -x /bin/rm ]; then
  # Buildbot and builds also run `rm` and other commands without a shell.
  mkdir -p /tmp/bin
  /usr/bin/busybox --install -s /tmp/bin
  export PATH="$PATH:/tmp/bin"
fi
python3 -c 'from twisted.scripts.twistd import run; run()' --nodaemon --pidfile= --rundir=/tmp --python="/config/$1.tac" &
wait $!
