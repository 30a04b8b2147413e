# A team's cluster that runs unattended in a cloud.
apiVersion: castrum/v1
name: cloud
variables:
  workers: { description: The largest number of workers., default: 10 }
sites:
  main:
    provider: aws
    os: debian-13
    settings: { region: eu-west-1, zones: [eu-west-1a, eu-west-1b, eu-west-1c], admin: [203.0.113.0/28] }
groups:
  masters: { role: master, count: 3, openPorts: [6443/tcp from 198.51.100.0/24] }
  storage:
    role: agent
    count: 2
    size: { cpus: 4, memory: 16GiB, disk: 40GiB }
    zones: [eu-west-1a, eu-west-1b]
    disks: [{ size: 200GiB, mount: /data }]
    labels: { tier: storage }
    taints: ["dedicated=storage:NoSchedule"]
    cloudInit: { timezone: Europe/Dublin }
    hooks: { before: /usr/local/bin/silence, after: /usr/local/bin/smoke-test, timeout: 3m }
  workers:
    role: agent
    autoscale: { min: 1, max: "${var.workers}", removeAfter: 20m, moveVolumes: true }
  edge: { role: public-agent, count: 2 }
stack:
  name: kubernetes
  version: "1.37"
  settings: { prometheus: { retention: 5d } }
rollout: { maxUnavailable: 10%, minAvailable: 1, minReady: 45s }
timeouts: { boot: 12m, ready: 6m, heartbeat: 45s, check: 20s, drain: 8m }
certificates: { lifetime: 60d }
administrators: { alice: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIG1GBvcwdRriFE9Qjjf6R83tT4I6G+5W0Rb6wE4UfUIP }
access: { authorizedKeys: [ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIG1GBvcwdRriFE9Qjjf6R83tT4I6G+5W0Rb6wE4UfUIP alice] }
state: { url: "s3://clusters/cloud", region: eu-west-1, lease: 40s }
backup:
  to: s3://backups
  region: eu-west-1
  credentials: env:BACKUP_KEY
  schedule: "0 */4 * * *"
  verify: "@daily"
  keep: { last: 2, daily: 10, weekly: 3, monthly: 12 }
alerts: { webhook: "env:CHAT_URL", heartbeat: "env:HEARTBEAT_URL" }
https: { email: ops@example.org, server: "https://ca.example.org/acme/directory" }
watch:
  rebootAfter: 5m
  replaceAfter: 20m
  maxReplacementsPerDay: 2
  maxUnhealthy: 30%
  restoreVolumes: { maxBackupAge: 1d }
  osUpdates: { schedule: "0 2 * * SAT", duration: 3h }
  onMasters: { credentials: { AWS_SHARED_CREDENTIALS_FILE: "env:WATCH_CREDENTIALS" } }
software:
  db: { chart: castrum/postgresql, namespace: shop, timeout: 15m }
  web:
    chart: castrum/app
    namespace: shop
    needs: [db]
    values: { image: registry.example.org/shop:2, host: shop.example.org, envFromSecrets: [db] }
