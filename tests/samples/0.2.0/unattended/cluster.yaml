apiVersion: castrum/v1
name: unattended
variables:
  workers: { description: The largest number of workers., default: 4 }
sites:
  main:
    provider: sim
    settings: { cloud: true, zones: [a, b] }
    host:
      proxy: { http: "http://proxy.example.org:8080", https: "http://proxy.example.org:8080", noProxy: [.example.org] }
      dns: { servers: [10.30.0.2], search: [example.org] }
      ntp: [time.example.org]
      files: [{ path: /etc/motd, content: Managed by Castrum, mode: "0640" }]
groups:
  masters: { role: master, ingress: true, openPorts: [8443/tcp from 198.51.100.0/24, 9200/tcp from cluster] }
  storage:
    role: agent
    count: 4
    size: { cpus: 4, memory: 16GiB, disk: 40GiB }
    zones: [a, b]
    disks: [{ size: 200GiB, mount: /data }]
    labels: { tier: storage }
    taints: ["dedicated=storage:NoSchedule"]
    host: { sysctls: { vm.max_map_count: 524288 }, kernelModules: [dm_crypt], packages: [nfs-common] }
    hooks: { before: /usr/local/bin/silence, after: /usr/local/bin/smoke-test, timeout: 3m }
  workers:
    role: agent
    autoscale: { min: 1, max: "${var.workers}", removeAfter: 20m, moveVolumes: true }
stack:
  name: kubernetes
  version: "1.34"
  settings:
    pod-network: { backend: wireguard }
checks:
  data: { description: The data disk is mounted., run: check.sh }
preflight: { ignore: [cpus] }
rollout: { maxUnavailable: 50%, minReady: 45s }
timeouts: { boot: 12m, ready: 6m, heartbeat: 45s, check: 20s, drain: 8m }
certificates: { lifetime: 60d }
administrators:
  alice: age13ywfpkzvzzh5khtsm0s608ewckzy2yt9c6ejq0l8u9lnwe0hpg7s7qxetk
  bob: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIMshTQBkCQxv9s70TgckGEyqeqSki9I+XsqeklDbSA3/
access: { authorizedKeys: [ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIMshTQBkCQxv9s70TgckGEyqeqSki9I+XsqeklDbSA3/ bob] }
bundle: { images: [registry.example.org/worker:1], signers: [ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIMshTQBkCQxv9s70TgckGEyqeqSki9I+XsqeklDbSA3/] }
repositories: { team: "https://charts.example.org" }
alerts: { webhook: "file:webhook", heartbeat: "https://heartbeat.example.org/ping" }
https: { email: ops@example.org, server: "https://ca.example.org/acme/directory" }
backup:
  to: s3://backups
  region: eu-west-1
  credentials: file:backup-key
  schedule: "0 */4 * * *"
  keep: { last: 2, daily: 10, weekly: 3, monthly: 12 }
watch:
  rebootAfter: 5m
  replaceAfter: 20m
  maxReplacementsPerDay: 2
  maxUnhealthy: 45%
  restoreVolumes: { maxBackupAge: 1d }
  osUpdates: { schedule: "0 2 * * SUN", duration: 3h }
software:
  db: { chart: castrum/postgresql, namespace: shop, timeout: 15m, secrets: { password: "file:password" } }
  web: { chart: castrum/app, namespace: shop, needs: [db], valuesFiles: [values.yaml], values: { image: registry.example.org/shop:2 } }
  plain: { manifests: ./objects.yaml }
