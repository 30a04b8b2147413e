apiVersion: castrum/v1
name: sample
sites:
  here: { provider: local }
groups:
  servers: { role: master, schedulable: true, ingress: true }
software:
  notes:
    chart: castrum/app
    values:
      image: castrum.internal/system:1
      command: [busybox, sh, -c, "echo kept >/data/note; exec busybox httpd -f -p 8080 -h /data"]
      volume: { mountPath: /data, size: 1Gi, backupCheck: test -s /data/note }
