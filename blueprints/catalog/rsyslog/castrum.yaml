category: log-aggregator
immutable: [storageClass]
images:
  - name: "rsyslog:8"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [busybox-static, rsyslog]
          drop: [usr/lib/*-linux-gnu/gconv]
          links: {usr/bin/sh: busybox}
