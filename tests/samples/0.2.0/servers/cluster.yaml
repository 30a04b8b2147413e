apiVersion: castrum/v1
name: servers
sites:
  here: { provider: local }
groups:
  servers: { role: master, schedulable: true, ingress: true }
  agents: { role: agent }
stack:
  settings:
    pod-network: { backend: wireguard }
https: { email: ops@example.org, server: "https://127.0.0.1:14000/dir" }
bundle:
  signers: ["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIH8Iz+VYcJEYt0CW/RAekQpqD4i4nuI7Fz+nOmEd4gUm"]
software:
  notes:
    chart: castrum/app
    values:
      image: castrum.internal/system:1
      command: [busybox, sh, -c, "echo kept >/data/note; echo serving the notes; trap exit TERM; busybox httpd -f -p 8080 -h /data & wait"]
      host: notes.example.org
      volume: { mountPath: /data, size: 1Gi, backupCheck: test -s /data/note }
