# The cluster of `make test-server-vm`.
apiVersion: castrum/v1
name: server

sites:
  kvm: { provider: libvirt, settings: { cidr: 10.80.0.0/24 } }

groups:
  servers:
    role: master
    schedulable: true
    ingress: true
    size: { cpus: 2, memory: 2GiB, disk: 24GiB }
    cloudInit:
      bootcmd:
        # With two emulated CPUs, Linux would read the time from the slow HPET. Under QEMU 7.2, it can also panic while it
        # patches its own code.
        - |
          if ! grep -q tsc=reliable /proc/cmdline; then
            sed -i '/^linux/s/$/ tsc=reliable mitigations=off panic=5/' /boot/grub/grub.cfg && reboot --force
          fi
        # Context switches are so slow to emulate that the short sleeps of Go programs would use up both CPUs.
        # Units inherit the timer slack of systemd.
        - echo 20000000 | tee /proc/1/timerslack_ns /sys/kernel/debug/sched/base_slice_ns
        - echo NO_WAKEUP_PREEMPTION >/sys/kernel/debug/sched/features
        # Like Ubuntu 26.04.
        - echo 1 >/proc/sys/kernel/apparmor_restrict_unprivileged_unconfined && touch /run/restricted
        # Like Rocky Linux 10.
        - find /lib/modules/ -name 'nft_compat.ko*' -delete -o -name 'xt_*.ko*' -delete -o -name 'br_netfilter.ko*' -delete

software:
  db: { chart: castrum/postgresql, timeout: 30m }
  web:
    chart: castrum/app
    needs: [db]
    timeout: 30m
    values:
      image: registry.castrum.internal/castrum/postgresql:17
      host: shop.test
      envFromSecrets: [db]
      command: [sh, -c, "trap exit TERM; httpd -f -p 8080 -h /www & wait"]
      resources: { limits: { memory: 96Mi } }
      files:
        /www/cgi-bin/answer: |
          #!/bin/sh
          printf 'Content-Type: text/plain\r\n\r\n'
          psql -Atc 'SELECT 6 * 7'

# An emulated machine is too slow for the default timeouts and leases.
timeouts: { boot: 20m, ready: 40m, heartbeat: 5m, check: 3m }
stack:
  name: kubernetes
  settings:
    kube-apiserver: { extraArgs: { etcd-healthcheck-timeout: 20s, etcd-readycheck-timeout: 20s } }
    kube-controller-manager: { extraArgs: { leader-elect: false, node-monitor-grace-period: 5m } }
    kube-scheduler: { extraArgs: { leader-elect: false } }
