category: monitoring
secrets: [password]
immutable: [storage, storageClass]
images:
  - name: "victoria-metrics:1.112"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [victoria-metrics]
          without: [adduser, init-system-helpers]
          drop: [usr/bin/vm*, usr/lib/*/gconv]
