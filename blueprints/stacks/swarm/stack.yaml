# The default stack: etcd, Docker in swarm mode, metrics, an admin router and a public edge proxy.
# Packages are only extracted. No package script runs on a node.
apiVersion: castrum.stack/v2
name: swarm
version: 1.0.0
description: etcd, Docker Engine in swarm mode, Prometheus, an admin router and an edge proxy, all from Debian packages.

# Programs and data that any Linux host has, or that only package scripts need. Bundles bring all libraries, even glibc.
provided:
  - adduser
  - base-files
  - base-passwd
  - ca-certificates
  - dash
  - debconf
  - init-system-helpers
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

components:
  etcd:
    category: cluster-management
    description: The quorum store, with one member on each master.
    roles: [master]
    quorum: true
    source:
      deb:
        # The client takes and restores snapshots.
        packages: [etcd-client, etcd-server]
        keep: [usr/bin/etcd, usr/bin/etcdctl]
    account: castrum-etcd
    directories:
      - {path: /var/lib/castrum/etcd, mode: "0700"}
    ports:
      - {number: 2379, protocol: tcp, from: masters, purpose: etcd clients}
      - {number: 2380, protocol: tcp, from: masters, purpose: etcd peers}
    requirements: {cpus: 0.2, memoryMiB: 256, diskMiB: 2048}
    settings:
      quotaBytes:
        description: Maximum database size in bytes. etcd refuses writes beyond this size.
        type: integer
        min: 1048576
        default: 2147483648
    config:
      etcd.env: etcd/etcd.env.hbs
      require-data.sh: etcd/require-data.sh.hbs
    # The initial member list. etcd reads this file only while it has no data.
    bootstrapConfig:
      initial.env: etcd/initial.env.hbs
    unit: etcd/unit.service.hbs
    members:
      add: etcd/add-member.sh.hbs
      promote: etcd/promote.sh.hbs
      remove: etcd/remove-member.sh.hbs
    checks:
      - name: quorum
        description: This member serves a linearizable read, which requires quorum.
        # NOSPACE is ignored: a full etcd still serves reads, so dependent components can keep running.
        assert:
          http: {url: "https://127.0.0.1:2379/health?exclude=NOSPACE", pointer: /health, equals: "true"}
      # The `quorum` check also shows that a restarted member has caught up: a linearizable read succeeds only after the
      # member has applied all committed writes.
      - name: members
        description: Every etcd member has started.
        upgradeGate: true
        every: 5
        assert:
          http: {url: "https://127.0.0.1:2379/v3/cluster/member/list", body: {}, pointer: /members, each: /name}
      - name: leader
        description: This member has a leader or is the leader.
        upgradeGate: true
        every: 5
        assert:
          http: {url: "https://127.0.0.1:2379/v3/maintenance/status", body: {}, pointer: /leader, leads: /header/member_id}
      - name: alarms
        description: No member has raised an alarm.
        upgradeGate: true
        every: 5
        assert:
          http: {url: "https://127.0.0.1:2379/v3/maintenance/alarm", body: {action: GET}, pointer: /alarms, absent: true}
    backup:
      engine: etcd-server
      snapshot: etcd/snapshot.sh.hbs
      verify: etcd/verify.sh.hbs
      restore: etcd/restore.sh.hbs
    changes:
      versions:
        package: etcd-server
        forward: minor
        back: patch
        reason: etcd upgrades one minor version at a time and cannot read data of a newer one. Once all members are upgraded, older versions cannot join.

  containerd:
    category: container-runtimes
    description: Runs containers.
    roles: [master, agent, public-agent]
    source:
      deb:
        packages: [containerd, runc]
        keep:
          - usr/bin/containerd
          - usr/bin/containerd-shim-runc-v2
          - usr/bin/ctr
          - usr/sbin/runc
    directories:
      - {path: /var/lib/castrum/containerd, mode: "0711"}
    requirements:
      cpus: 0.1
      memoryMiB: 128
      diskMiB: 1024
      kernel: ["filesystem:overlay", "filesystem:cgroup2", "sysctl:fs.inotify.max_user_instances>=128"]
    config:
      config.toml: containerd/config.toml.hbs
    unit: containerd/unit.service.hbs
    checks:
      - name: answers
        description: containerd responds on its socket.
        assert:
          exec: ["{{store}}/usr/bin/ctr", --address, /run/castrum/containerd/containerd.sock, version]
        every: 30

  docker:
    category: container-runtimes
    description: Docker Engine, used by operators and by the swarm.
    workloadData: the data in Docker volumes
    roles: [master, agent, public-agent]
    requires: [containerd]
    source:
      deb:
        packages: [docker.io, iptables, tini]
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
          - usr/lib/x86_64-linux-gnu/xtables
    # Members of this account's group may use Docker's socket.
    account: castrum-docker
    directories:
      - {path: /var/lib/castrum/docker, owner: root, mode: "0711"}
    requirements:
      programs: [apparmor_parser, perl, tar]
      cpus: 0.1
      memoryMiB: 192
      diskMiB: 512
      kernel: ["module:bridge", "module:veth", "module:nf_tables", "module:nf_nat"]
      # Many applications look up their own host name and address at startup, and hang if DNS does not respond. Nodes
      # reach each other by address, so the names of other nodes need not resolve.
      names: [host-name, address]
      # Another containerd does not conflict, because this stack uses its own socket and directories.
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
        description: The address and prefix length of Docker's default bridge on each node.
        type: hostCidr
        containerRange: true
        default: 172.26.0.1/24
      addressPool:
        description: The address pool for other node-local Docker networks.
        type: cidr
        maxPrefix: 24
        containerRange: true
        default: 172.27.0.0/16
      dns:
        description: IP addresses of the DNS servers that containers use. If the list is empty, they use the host's resolvers.
        type: ipList
        default: []
      registryMirrors:
        description: The URLs of mirrors for Docker's default registry. They are tried in order, before the registry itself.
        default: []
        schema: {type: array, items: {type: string, pattern: "^https?://[A-Za-z0-9.-]+(:[0-9]+)?/?$"}}
    config:
      check.sh: docker/check.sh.hbs
      daemon.json: docker/daemon.json.hbs
    unit: docker/unit.service.hbs
    checks:
      - name: engine
        description: Docker responds and uses the overlay2 storage driver.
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
        reason: Docker does not guarantee that an older version can read the swarm state of a newer one.

  swarm:
    category: container-orchestration
    description: Joins all Docker engines into one swarm. Masters are managers and run no workloads; agents are workers.
    roles: [master, agent, public-agent]
    requires: [docker, etcd]
    ports:
      - {number: 2377, protocol: tcp, from: cluster, purpose: swarm management}
      - {number: 7946, protocol: tcp, from: cluster, purpose: gossip between engines}
      - {number: 7946, protocol: udp, from: cluster, purpose: gossip between engines}
      - {number: 4789, protocol: udp, from: cluster, purpose: overlay network traffic}
    requirements:
      programs: [gzip, ip, nsenter, perl, setpriv, tar, unshare]
      cpus: 0.1
      memoryMiB: 64
      kernel: ["module:vxlan"]
      # Overlay networks use an MTU of 1450 bytes, and VXLAN adds 50.
      mtu: 1500
    settings:
      addressPool:
        description: The address pool for additional overlay networks.
        type: cidr
        maxPrefix: 24
        containerRange: true
        default: 172.28.0.0/16
    membership:
      member:
        http: {socket: /run/docker.sock, url: "http://docker/info", pointer: /Swarm/LocalNodeState, equals: active}
      bootstrap:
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
                # Ten years in nanoseconds, for clusters that stay powered off for a long time. A removed node is
                # rejected even if its certificate is still valid.
                NodeCertExpiry: 315360000000000000
                # The bootstrap node gets a 90-day certificate before this setting applies. Rotating the CA reissues
                # that certificate immediately.
                ForceRotate: 1
      join:
        - socket: /run/docker.sock
          url: http://docker/swarm/join
          method: POST
          body:
            ListenAddr: "{{node.address}}:2377"
            AdvertiseAddr: "{{node.address}}"
            DataPathAddr: "{{node.address}}"
            RemoteAddrs: ["${output:address}:2377"]
            JoinToken: '${output:{{#if (eq node.role "master")}}manager{{else}}worker{{/if}}-token}'
            Availability: '{{#if (eq node.role "master")}}drain{{else}}active{{/if}}'
      leave:
        - socket: /run/docker.sock
          url: http://docker/swarm/leave?force=true
          method: POST
          # 503: the node is not in a swarm.
          accept: [200, 503]
    members:
      remove: swarm/remove-member.sh.hbs
    # Changing the bootstrap calls does not affect an existing swarm.
    changes: {bootstrap: live}
    # Backs up services, networks, secrets and configs. Volumes and images are not part of the swarm state.
    backup:
      engine: docker.io
      snapshot: swarm/snapshot.sh.hbs
      verify: swarm/verify.sh.hbs
      restore: swarm/restore.sh.hbs
    commands:
      compose: swarm/compose.sh.hbs
    outputs:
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
      set: swarm/set-availability.sh.hbs
      remove: swarm/remove-node.sh.hbs
      staleMembers: {identify: swarm/identify.sh.hbs, prune: swarm/prune.sh.hbs}
    checks:
      # This check is listed first because only the first failure is reported, and this one includes the cause.
      - name: session
        description: Docker reports no error in its session with the swarm managers.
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
      # Only a manager that has a leader responds to this request.
      - name: reachable
        description: The swarm leader can reach every manager.
        upgradeGate: true
        roles: [master]
        every: 5
        assert:
          http:
            socket: /run/docker.sock
            url: "http://docker/nodes?filters=%7B%22role%22%3A%5B%22manager%22%5D%7D"
            pointer: ""
            # Only Raft members count. A joining engine repeats its first certificate request after 5 s, and each
            # attempt lists a manager that never joins (swarmkit, `ca.RequestAndSaveNewCertificates`).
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
        description: The subnet of the overlay network.
        type: cidr
        maxPrefix: 28
        containerRange: true
        default: 172.29.0.0/16
    membership:
      member:
        http: {socket: /run/docker.sock, url: "http://docker/networks/castrum", pointer: /Driver, equals: overlay}
      bootstrap:
        - socket: /run/docker.sock
          url: http://docker/networks/create
          method: POST
          # 409: the network already exists.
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
        description: The overlay network exists in the swarm.
        assert:
          http: {socket: /run/docker.sock, url: "http://docker/networks/castrum", pointer: /Driver, equals: overlay}

  node-exporter:
    category: logging-and-metrics
    description: Exports machine metrics.
    roles: [master, agent, public-agent]
    source:
      deb:
        packages: [prometheus-node-exporter]
        keep: [usr/bin/prometheus-node-exporter]
    account: castrum-node-exporter
    ports:
      - {number: 9100, protocol: tcp, from: masters, purpose: machine metrics}
    requirements: {cpus: 0.05, memoryMiB: 32}
    config:
      web.yaml: node-exporter/web.yaml.hbs
    unit: node-exporter/unit.service.hbs
    checks:
      - name: measures
        description: The exporter serves metrics over mutual TLS.
        assert:
          http: {url: "https://{{node.address}}:9100/metrics", status: 200}
        every: 30

  prometheus:
    category: logging-and-metrics
    description: Collects and stores the metrics of all nodes. Each master runs an independent instance.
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
    directories:
      - {path: /var/lib/castrum/prometheus, mode: "0700"}
    ports:
      - {number: 9090, protocol: tcp, from: node, purpose: queries}
    requirements: {cpus: 0.2, memoryMiB: 384, diskMiB: 1024}
    settings:
      scrapeSeconds:
        description: The scrape interval in seconds.
        type: integer
        min: 1
        # The check `collects` needs a first sample within the default `timeouts.ready`.
        max: 120
        default: 5
      retention:
        description: How long metrics are retained.
        type: duration
        default: 7d
    config:
      prometheus.yaml: prometheus/prometheus.yaml.hbs
    reload: [prometheus.yaml]
    unit: prometheus/unit.service.hbs
    checks:
      - name: collects
        description: The last scrape of this node succeeded.
        assert:
          http:
            url: "http://127.0.0.1:9090/prometheus/api/v1/query?query=up%7Bjob%3D%22node%22%2Cnode%3D%22{{node.name}}%22%7D"
            pointer: /data/result/0/value/1
            equals: "1"
      # After a failed reload, Prometheus keeps running with the old configuration, but would fail at its next start.
      - name: config
        description: The last configuration reload succeeded.
        assert:
          http:
            url: "http://127.0.0.1:9090/prometheus/api/v1/query?query=min(prometheus_config_last_reload_successful%20or%20vector(1))"
            pointer: /data/result/0/value/1
            equals: "1"
    changes:
      settings:
        retention: {undo: irreversible, reason: Prometheus restarts with the new value and deletes older metrics}

  router:
    category: networking
    description: Serves the cluster's APIs and a status page to masters and to operators with an admin certificate.
    roles: [master]
    requires: [docker, etcd]
    source:
      deb: &caddy
        packages: [caddy]
        without: [libnss3-tools]
        keep: [usr/bin/caddy]
    account: castrum-router
    directories:
      - {path: /var/lib/castrum/router, mode: "0700"}
    ports:
      - {number: 8443, protocol: tcp, from: outside, purpose: "APIs and status page, with mutual TLS"}
    requirements: {cpus: 0.1, memoryMiB: 64}
    config:
      Caddyfile: router/Caddyfile.hbs
      index.html: router/index.html.hbs
    unit: router/unit.service.hbs
    checks:
      - name: answers
        description: The router responds over mutual TLS.
        assert:
          http: {url: "https://127.0.0.1:8443/health", pointer: /status, equals: ok}
      - name: forwards
        description: The router proxies requests to etcd.
        assert:
          http: {url: "https://127.0.0.1:8443/etcd/health?exclude=NOSPACE", pointer: /health, equals: "true"}
      - name: engine
        description: The router proxies requests to Docker.
        assert:
          http: {url: "https://127.0.0.1:8443/docker/_ping", status: 200}

  edge:
    category: networking
    description: Routes external HTTP requests to the swarm service named by the first label of the host name.
    roles: [public-agent]
    requires: [overlay, swarm]
    source:
      deb: *caddy
    ports:
      - {number: 80, protocol: tcp, from: outside, purpose: public HTTP traffic}
    requirements: {cpus: 0.1, memoryMiB: 64}
    settings:
      servicePort:
        description: The service port that the proxy forwards requests to.
        type: port
        default: 8080
    config:
      Caddyfile: edge/Caddyfile.hbs
    unit: edge/unit.service.hbs
    checks:
      - name: answers
        description: The proxy responds on its public port.
        assert:
          http: {url: "http://{{node.address}}/.castrum/edge", pointer: /status, equals: ok}
