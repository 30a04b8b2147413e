# The platform: a quorum store, containers in Docker's swarm mode, metrics, a way in for people and one for everybody.
# Every path below is proven by extraction alone; no package script runs on a node.
apiVersion: castrum.stack/v1
name: swarm
version: 1.0.0
description: etcd, Docker Engine in swarm mode, Prometheus, an admin router and an edge proxy, all from Debian packages.

# What every node's operating system brings: Debian's required packages and those that systemd and cloud-init need.
provided:
  - adduser
  - base-files
  - base-passwd
  - ca-certificates
  - dash
  - debconf
  - init-system-helpers
  - libacl1
  - libattr1
  - libblkid1
  - libc6
  - libcap2
  - libcrypt1
  - libgcc-s1
  - libgcrypt20
  - libgpg-error0
  - liblz4-1
  - liblzma5
  - libpcre2-8-0
  - libselinux1
  - libssl3
  - libsystemd0
  - libudev1
  - libzstd1
  - lsb-base
  - media-types
  - netbase
  - openssl
  - passwd
  - perl
  - perl-base
  - procps
  - sysvinit-utils
  - tar
  - tzdata
  - zlib1g

components:
  etcd:
    category: cluster-management
    description: The quorum store, with one member on each master.
    roles: [master]
    quorum: true
    source:
      deb:
        # The client is what takes and restores snapshots.
        packages: [etcd-client, etcd-server]
        keep: [usr/bin/etcd, usr/bin/etcdctl]
    account: castrum-etcd
    folders:
      - {path: /var/lib/castrum/etcd, mode: "0700"}
    ports:
      - {number: 2379, protocol: tcp, from: masters, purpose: clients of the quorum store}
      - {number: 2380, protocol: tcp, from: masters, purpose: members of the quorum store}
    demands: {cpus: 0.2, memoryMiB: 256, diskMiB: 2048}
    settings:
      quotaBytes:
        description: How large the store may grow before it refuses writes.
        type: integer
        min: 1048576
        default: 2147483648
    config:
      etcd.env: etcd/etcd.env.hbs
    # Who the members were when a member began is read when there is no data yet, and never after.
    first:
      initial.env: etcd/initial.env.hbs
    unit: etcd/unit.service.hbs
    members:
      admit: etcd/admit.sh.hbs
      promote: etcd/promote.sh.hbs
      expel: etcd/expel.sh.hbs
    checks:
      - name: quorum
        description: This member answers a read that needs a majority of the members.
        # A store that is full answers reads: what it is full of is no reason to stop what stands on it.
        assert:
          http: {url: "https://127.0.0.1:2379/health?exclude=NOSPACE", pointer: /health, equals: "true"}
      # That a member which was changed has caught up is told by the check above: its read is answered only by who knows
      # all that a majority had written before.
      - name: members
        description: Every member of the store has started.
        forChanges: true
        every: 5
        assert:
          http: {url: "https://127.0.0.1:2379/v3/cluster/member/list", body: {}, pointer: /members, each: /name}
      - name: leader
        description: This member follows a leader, or leads.
        forChanges: true
        every: 5
        assert:
          http: {url: "https://127.0.0.1:2379/v3/maintenance/status", body: {}, pointer: /leader, leads: /header/member_id}
      - name: alarms
        description: No member has raised an alarm.
        forChanges: true
        every: 5
        assert:
          http: {url: "https://127.0.0.1:2379/v3/maintenance/alarm", body: {action: GET}, pointer: /alarms, absent: true}
    backup:
      engine: etcd-server
      take: etcd/take.sh.hbs
      verify: etcd/verify.sh.hbs
      restore: etcd/restore.sh.hbs
    changes:
      versions:
        package: etcd-server
        forward: minor
        back: patch
        reason: A member reads what the minor version before has written, and none after that; once all members run the newer, none of the older is let in.

  containerd:
    category: container-runtimes
    description: Runs containers.
    roles: [master, agent, public-agent]
    source:
      deb:
        packages: [containerd, runc]
        # Later releases build them for a C library that nodes do not have.
        native: [runc]
        keep:
          - usr/bin/containerd
          - usr/bin/containerd-shim-runc-v2
          - usr/bin/ctr
          - usr/sbin/runc
          - usr/lib/x86_64-linux-gnu
    folders:
      - {path: /var/lib/castrum/containerd, mode: "0711"}
    demands:
      cpus: 0.1
      memoryMiB: 128
      diskMiB: 1024
      kernel: ["filesystem:overlay", "filesystem:cgroup2", "sysctl:fs.inotify.max_user_instances>=128"]
    config:
      config.toml: containerd/config.toml.hbs
    unit: containerd/unit.service.hbs
    checks:
      - name: answers
        description: It answers on its socket.
        assert:
          exec: ["{{store}}/usr/bin/ctr", --address, /run/castrum/containerd/containerd.sock, version]
        every: 30

  docker:
    category: container-runtimes
    description: The engine that people and the swarm speak to.
    roles: [master, agent, public-agent]
    requires: [containerd]
    source:
      deb:
        packages: [docker.io, iptables, tini]
        native: [iptables, tini]
        also: {trixie: [docker-cli]}
        without: [containerd, dmsetup, runc]
        links:
          usr/sbin/iptables: xtables-nft-multi
          usr/sbin/ip6tables: xtables-nft-multi
        keep:
          - usr/bin/docker
          - usr/bin/docker-init
          - usr/bin/tini-static
          - usr/sbin/dockerd
          - usr/sbin/xtables-nft-multi
          - usr/lib/x86_64-linux-gnu
    # Who is in this account's group may use the engine's socket.
    account: castrum-docker
    folders:
      - {path: /var/lib/castrum/docker, owner: root, mode: "0711"}
    demands:
      cpus: 0.1
      memoryMiB: 192
      diskMiB: 512
      kernel: ["module:bridge", "module:veth", "module:nf_tables", "module:nf_nat"]
      # Many a program asks for both of its own host when it starts, and hangs where nobody answers. Nodes find each other by
      # address, so no name of another one is asked for.
      names: [host-name, address]
      # Another containerd is no conflict: ours has its own socket and directories.
      conflicts:
        - software: Docker
          signs:
            - unit: docker.service
            - unit: docker.socket
            - unit: snap.docker.dockerd.service
            - socket: /run/docker.sock
            - interface: docker0
            - interface: docker_gwbridge
          hint: >-
            use another machine, or stop its containers, run `systemctl disable --now docker.socket docker.service`
            and delete its bridges (`ip link delete docker0`)
    settings:
      bridge:
        description: The address and range of the engine's own bridge on each node.
        type: hostCidr
        containerRange: true
        default: 172.26.0.1/24
      addressPool:
        description: The range that other networks local to one node are cut from.
        type: cidr
        maxPrefix: 24
        containerRange: true
        default: 172.27.0.0/16
      dns:
        description: IP addresses of the DNS servers that containers use. If the list is empty, they use the host's resolvers.
        type: ipList
        default: []
    config:
      check.sh: docker/check.sh.hbs
      daemon.json: docker/daemon.json.hbs
    unit: docker/unit.service.hbs
    checks:
      - name: engine
        description: The engine answers and keeps its layers on a file system that can hold them.
        assert:
          http: {socket: /run/docker.sock, url: "http://docker/info", pointer: /Driver, equals: overlay2}
      # Like every check, it also runs after each restart of the engine or of containerd.
      - name: container
        description: A container starts and its network works.
        roles: [agent, public-agent]
        every: 300
        timeout: 60
        assert:
          exec: [sh, "{{config}}/check.sh", "{{node.address}}"]
    changes:
      versions:
        package: docker.io
        forward: any
        back: patch
        reason: What an engine writes of the swarm is not said to be read by an older one.

  swarm:
    category: container-orchestration
    description: Every engine in one swarm; masters manage it and take no workload, agents work.
    roles: [master, agent, public-agent]
    requires: [docker, etcd]
    ports:
      - {number: 2377, protocol: tcp, from: cluster, purpose: managers of the swarm}
      - {number: 7946, protocol: tcp, from: cluster, purpose: gossip between engines}
      - {number: 7946, protocol: udp, from: cluster, purpose: gossip between engines}
      - {number: 4789, protocol: udp, from: cluster, purpose: traffic of overlay networks}
    demands:
      cpus: 0.1
      memoryMiB: 64
      kernel: ["module:vxlan"]
      # Packets of overlay networks have 1450 bytes, and travel with 50 more.
      mtu: 1500
    settings:
      addressPool:
        description: The range that further overlay networks are cut from.
        type: cidr
        maxPrefix: 24
        containerRange: true
        default: 172.28.0.0/16
    membership:
      member:
        http: {socket: /run/docker.sock, url: "http://docker/info", pointer: /Swarm/LocalNodeState, equals: active}
      found:
        - socket: /run/docker.sock
          url: http://docker/swarm/init
          method: POST
          body:
            ListenAddr: "{{node.address}}:2377"
            AdvertiseAddr: "{{node.address}}"
            DataPathAddr: "{{node.address}}"
            DefaultAddrPool: ["{{settings.addressPool}}"]
            SubnetSize: 24
            Availability: drain
            Spec:
              CAConfig:
                # Ten years in nanoseconds, for clusters that are switched off for long. Who is removed is refused whatever its
                # certificate says.
                NodeCertExpiry: 315360000000000000
                # The founder has its own before this is read, for 90 days: another CA gives it the next at once.
                ForceRotate: 1
      join:
        - socket: /run/docker.sock
          url: http://docker/swarm/join
          method: POST
          body:
            ListenAddr: "{{node.address}}:2377"
            AdvertiseAddr: "{{node.address}}"
            DataPathAddr: "{{node.address}}"
            RemoteAddrs: ["${fact:address}:2377"]
            JoinToken: '${fact:{{#if (eq node.role "master")}}manager{{else}}worker{{/if}}-token}'
            Availability: '{{#if (eq node.role "master")}}drain{{else}}active{{/if}}'
      leave:
        - socket: /run/docker.sock
          url: http://docker/swarm/leave?force=true
          method: POST
          # 503: it is in none.
          accept: [200, 503]
    members:
      expel: swarm/expel.sh.hbs
    # A swarm that there is goes on as it was founded.
    changes: {founding: live}
    # Services, networks, secrets and configs; volumes and images are none of the swarm's.
    backup:
      engine: docker.io
      take: swarm/take.sh.hbs
      verify: swarm/verify.sh.hbs
      restore: swarm/restore.sh.hbs
    facts:
      address:
        call: {socket: /run/docker.sock, url: "http://docker/info"}
        pointer: /Swarm/NodeAddr
        roles: [master, agent, public-agent]
      manager-token:
        call: {socket: /run/docker.sock, url: "http://docker/swarm"}
        pointer: /JoinTokens/Manager
        roles: [master]
      worker-token:
        call: {socket: /run/docker.sock, url: "http://docker/swarm"}
        pointer: /JoinTokens/Worker
        roles: [agent, public-agent]
    availability:
      # The engine's own label: after a machine was replaced there may be members that are not there any more.
      members:
        call:
          socket: /run/docker.sock
          url: "http://docker/nodes?filters=%7B%22label%22%3A%5B%22castrum.node%3D${node}%22%5D%7D"
        id: /ID
        version: /Version/Index
        spec: /Spec
      set:
        call: {socket: /run/docker.sock, url: "http://docker/nodes/${id}/update?version=${version}", method: POST}
        key: Availability
        active: active
        cordoned: pause
        drained: drain
      workload:
        socket: /run/docker.sock
        url: "http://docker/containers/json?filters=%7B%22label%22%3A%5B%22com.docker.swarm.task.id%22%5D%7D"
      leave:
        alive: {pointer: /Status/State, equals: ready}
        tasks: {socket: /run/docker.sock, url: "http://docker/tasks?filters=%7B%22node%22%3A%5B%22${id}%22%5D%7D"}
        state: /Status/State
        ended: [complete, failed, orphaned, rejected, remove, shutdown]
        forget: {socket: /run/docker.sock, url: "http://docker/nodes/${id}?force=true", method: DELETE, accept: [200, 404]}
        own: {socket: /run/docker.sock, url: "http://docker/info"}
        ownId: /Swarm/NodeID
    checks:
      # Of two that fail the first is told, and this one says why.
      - name: session
        description: The engine has no trouble with its managers.
        assert:
          http: {socket: /run/docker.sock, url: "http://docker/info", pointer: /Swarm/Error, equals: ""}
      - name: member
        description: The engine is an active member of the swarm.
        assert:
          http: {socket: /run/docker.sock, url: "http://docker/info", pointer: /Swarm/LocalNodeState, equals: active}
      - name: managers
        description: On a master, a majority of the managers agrees on the list of nodes.
        assert:
          http:
            socket: /run/docker.sock
            url: 'http://docker/{{#if (eq node.role "master")}}nodes{{else}}info{{/if}}'
      # Who answers this has a leader to ask.
      - name: reachable
        description: Every manager of the swarm is reachable for their leader.
        forChanges: true
        roles: [master]
        every: 5
        assert:
          http:
            socket: /run/docker.sock
            url: "http://docker/nodes?filters=%7B%22role%22%3A%5B%22manager%22%5D%7D"
            pointer: ""
            # Who has a vote. An engine asks anew for its first certificate after 5 s, and each time is a manager on the list that
            # never comes (swarmkit, `ca.RequestAndSaveNewCertificates`).
            having: /ManagerStatus
            each: /ManagerStatus/Reachability
            equals: reachable
            own: {at: /Description/Engine/Labels/castrum.node, equals: "{{node.name}}"}
            leads: /ManagerStatus/Leader

  overlay:
    category: networking
    description: The network `castrum`, on which services reach each other by name across nodes.
    roles: [master]
    requires: [swarm]
    settings:
      subnet:
        description: The range of the network.
        type: cidr
        maxPrefix: 28
        containerRange: true
        default: 172.29.0.0/16
    membership:
      member:
        http: {socket: /run/docker.sock, url: "http://docker/networks/castrum", pointer: /Driver, equals: overlay}
      found:
        - socket: /run/docker.sock
          url: http://docker/networks/create
          method: POST
          # 409: it was made before.
          accept: [201, 409]
          body:
            Name: castrum
            Driver: overlay
            Attachable: true
            CheckDuplicate: true
            IPAM:
              Driver: default
              Config: [{Subnet: "{{settings.subnet}}"}]
      join: []
    checks:
      - name: network
        description: The swarm knows the network.
        assert:
          http: {socket: /run/docker.sock, url: "http://docker/networks/castrum", pointer: /Driver, equals: overlay}

  node-exporter:
    category: logging-and-metrics
    description: Measures the machine.
    roles: [master, agent, public-agent]
    source:
      deb:
        packages: [prometheus-node-exporter]
        keep: [usr/bin/prometheus-node-exporter]
    account: castrum-node-exporter
    ports:
      - {number: 9100, protocol: tcp, from: masters, purpose: measurements of the machine}
    demands: {cpus: 0.05, memoryMiB: 32}
    config:
      web.yaml: node-exporter/web.yaml.hbs
    unit: node-exporter/unit.service.hbs
    checks:
      - name: measures
        description: It answers with measurements, to certificates of the cluster only.
        assert:
          http: {url: "https://{{node.address}}:9100/metrics", status: 200}
        every: 30

  prometheus:
    category: logging-and-metrics
    description: Keeps the metrics of all nodes, on each master by itself.
    roles: [master]
    requires: [node-exporter]
    source:
      deb:
        packages: [prometheus]
        without:
          - fonts-glyphicons-halflings
          - libjs-bootstrap4
          - libjs-eonasdan-bootstrap-datetimepicker
          - libjs-jquery
          - libjs-jquery-hotkeys
          - libjs-moment
          - libjs-moment-timezone
          - libjs-mustache
          - libjs-popper.js
          - libjs-rickshaw
        keep: [usr/bin/prometheus]
    account: castrum-prometheus
    folders:
      - {path: /var/lib/castrum/prometheus, mode: "0700"}
    ports:
      - {number: 9090, protocol: tcp, from: node, purpose: queries}
    demands: {cpus: 0.2, memoryMiB: 384, diskMiB: 1024}
    settings:
      scrapeSeconds:
        description: Seconds between two measurements.
        type: integer
        min: 1
        # The check `collects` needs a first sample within the default `timeouts.ready`.
        max: 120
        default: 5
      retention:
        description: How long measurements are kept.
        type: duration
        default: 7d
    config:
      prometheus.yaml: prometheus/prometheus.yaml.hbs
    reload: [prometheus.yaml]
    unit: prometheus/unit.service.hbs
    checks:
      - name: collects
        description: It has just collected the measurements of its own machine.
        assert:
          http:
            url: "http://127.0.0.1:9090/prometheus/api/v1/query?query=up%7Bjob%3D%22node%22%2Cnode%3D%22{{node.name}}%22%7D"
            pointer: /data/result/0/value/1
            equals: "1"
      # It goes on with the one before, where it does not understand the next; at its start it does not come up then.
      - name: config
        description: It has read its config the last time that it was told to.
        assert:
          http:
            url: "http://127.0.0.1:9090/prometheus/api/v1/query?query=min(prometheus_config_last_reload_successful%20or%20vector(1))"
            pointer: /data/result/0/value/1
            equals: "1"
    changes:
      settings:
        retention: {undo: irreversible, reason: its process is started with it; measurements that are older are deleted}

  router:
    category: networking
    description: The way in for masters and for people with an admin certificate; serves the APIs and a status page.
    roles: [master]
    requires: [docker, etcd]
    source:
      deb: &caddy
        packages: [caddy]
        without: [libnss3-tools]
        keep: [usr/bin/caddy]
    account: castrum-router
    folders:
      - {path: /var/lib/castrum/router, mode: "0700"}
    ports:
      - {number: 8443, protocol: tcp, from: outside, purpose: "APIs and status page, with mutual TLS"}
    demands: {cpus: 0.1, memoryMiB: 64}
    config:
      Caddyfile: router/Caddyfile.hbs
      index.html: router/index.html.hbs
    unit: router/unit.service.hbs
    checks:
      - name: answers
        description: It answers to certificates of the cluster.
        assert:
          http: {url: "https://127.0.0.1:8443/health", pointer: /status, equals: ok}
      - name: forwards
        description: It reaches the quorum store and answers for it.
        assert:
          http: {url: "https://127.0.0.1:8443/etcd/health?exclude=NOSPACE", pointer: /health, equals: "true"}
      - name: engine
        description: It reaches the engine.
        assert:
          http: {url: "https://127.0.0.1:8443/docker/_ping", status: 200}

  edge:
    category: networking
    description: Lets the outside reach services by the first label of the host name, through their address records.
    roles: [public-agent]
    requires: [overlay, swarm]
    source:
      deb: *caddy
    ports:
      - {number: 80, protocol: tcp, from: outside, purpose: services for everybody}
    demands: {cpus: 0.1, memoryMiB: 64}
    settings:
      servicePort:
        description: The port on which services are asked.
        type: port
        default: 8080
    config:
      Caddyfile: edge/Caddyfile.hbs
    unit: edge/unit.service.hbs
    checks:
      - name: answers
        description: It answers on the port for everybody.
        assert:
          http: {url: "http://{{node.address}}/.castrum/edge", pointer: /status, equals: ok}
