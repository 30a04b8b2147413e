apiVersion: castrum/v1
name: a-name-that-is-much-too-long-for-a-cluster-of-any-kind
sites: { here: { provider: local } }
groups:
  masters: { role: master, count: 3 }
  masters-2: { role: agent, count: 1 }
  all: { role: agent, count: 1 }
  a-group-whose-name-is-rather-long-indeed: { role: agent, count: 10 }
  workers:
    role: agent
    zones: [a, b, a]
    openPorts: [80/tcp, 80/udp, 80/tcp]
    labels: { castrum-role: x, a/b/c: gold }
    taints: ["a=b:Never", "a=b:NoSchedule", "a=c:NoSchedule", "castrum.internal/a:NoSchedule"]
    schedulable: yes
    disks:
      - { size: 10GiB, mount: /data }
      - { size: 10GiB, mount: /data }
      - { size: 10GiB, mount: /usr/local/data }
      - { size: 10GiB, mount: data }
      - { size: 10GiB, mount: /data/../etc }
      - { mount: /var }
