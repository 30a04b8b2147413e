apiVersion: castrum/v1
name: first
sites:
  here: { provider: local }
groups:
  servers: { role: master, schedulable: true }
software:
  notes:
    chart: castrum/app
    values:
      image: castrum.internal/system:1
      command: [busybox, sh, -c, "trap exit TERM; busybox httpd -f -p 8080 -h /data & wait"]
      volume: { mountPath: /data, size: 1Gi }
  ledger:
    chart: castrum/app
    values:
      image: castrum.internal/system:1
      command: [busybox, sh, -c, "trap exit TERM; busybox httpd -f -p 8080 -h /data & wait"]
      volume: { mountPath: /data, size: 1Gi }
  db: { chart: castrum/postgresql }
