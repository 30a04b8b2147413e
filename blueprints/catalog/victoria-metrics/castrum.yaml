category: monitoring
secrets: [password]
immutable: [storageClass]
images:
  - name: "victoria-metrics:1.112"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [victoria-metrics, busybox-static]
          without: [adduser, init-system-helpers]
          drop: [usr/bin/vm*, usr/lib/*/gconv]
          links: {usr/bin/sh: busybox}
