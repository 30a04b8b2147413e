# Existing hosts in a company's network, behind a bastion and a proxy.
apiVersion: castrum/v1
name: hosts
sites:
  office:
    provider: ssh
    ssh: { user: ops, port: 2222, key: ~/.ssh/office }
    bastion: { address: bastion.example.org, user: jump, hostKey: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIG1GBvcwdRriFE9Qjjf6R83tT4I6G+5W0Rb6wE4UfUIP }
    settings: { admin: [10.30.9.0/24] }
    host:
      proxy: { http: "http://proxy.example.org:8080", https: "http://proxy.example.org:8080", noProxy: [.example.org] }
      dns: { servers: [10.30.0.2], search: [example.org] }
      ntp: [time.example.org]
      files: [{ path: /etc/motd, content: Managed by Castrum, mode: "0644" }]
groups:
  servers:
    role: master
    schedulable: true
    ingress: true
    machines: [{ address: 10.30.0.11 }, { address: 10.30.0.12 }, { address: 10.30.0.13 }]
  search:
    role: agent
    host: { sysctls: { vm.max_map_count: 524288 }, kernelModules: [dm_crypt], packages: [nfs-common] }
    openPorts: [30092/tcp, 9100/tcp from cluster]
    machines:
      - { address: search.example.org, privateAddress: 10.30.0.21, user: root, port: 22 }
stack:
  settings:
    keepalived: { address: 10.30.0.10 }
    pod-network: { backend: wireguard }
preflight: { ignore: [cpus] }
