category: container-orchestration
description: Registers the node and runs its pods.
roles: [master, agent, public-agent]
requires: [api-proxy, castrum-kube, containerd, kube-apiserver, system-image]
upgradeAfter: [kube-apiserver]
source:
  conda: {package: kubernetes-node, keep: [bin/kubelet]}
upstream:
  - project: kubernetes
    package: kubernetes-node
    path: "v{version}/bin/linux/{arch}/kubelet"
    executable: bin/kubelet
ports:
  - {number: 10248, protocol: tcp, from: node, purpose: kubelet health}
  - {number: 10250, protocol: tcp, from: cluster, purpose: "pod logs, commands and metrics"}
requirements:
  cpus: 0.1
  memoryMiB: 128
  conflicts:
    - software: Kubernetes
      signs:
        - unit: kubelet.service
        - unit: k3s.service
        - unit: k3s-agent.service
        - unit: rke2-server.service
        - unit: rke2-agent.service
        - unit: k0scontroller.service
        - unit: k0sworker.service
        - unit: snap.microk8s.daemon-kubelite.service
      hint: use another machine, or remove it from its cluster and uninstall that Kubernetes
    - software: the remains of another Kubernetes installation
      signs:
        - data: /etc/kubernetes/kubelet.conf
        - data: /etc/kubernetes/manifests
        - data: /var/lib/kubelet
        - chain: KUBE-SERVICES
        - interface: cni0
        - interface: flannel.1
        - interface: vxlan.calico
        - interface: cilium_host
        - interface: kube-bridge
        - interface: kube-ipvs0
        - interface: nodelocaldns
        - interface: weave
      hint: run that installation's cleanup, such as `kubeadm reset`, and reboot to clear its mounts, interfaces and rules; then move any remaining files away
settings:
  config:
    description: Fields of the KubeletConfiguration, such as `maxPods`, that override the built-in ones.
    schema:
      type: object
      # The kubelet ignores a misspelled field. These are the fields of `kubelet.config.k8s.io/v1beta1` up to 1.37.
      propertyNames:
        enum: [
          address, allowedUnsafeSysctls, authentication, authorization, cgroupDriver, cgroupRoot, cgroupsPerQOS, clusterDNS,
          clusterDomain, configMapAndSecretChangeDetectionStrategy, containerLogMaxFiles, containerLogMaxSize,
          containerLogMaxWorkers, containerLogMonitorInterval, containerRuntimeEndpoint, contentType, cpuCFSQuota,
          cpuCFSQuotaPeriod, cpuManagerPolicy, cpuManagerPolicyOptions, cpuManagerReconcilePeriod, crashLoopBackOff, defaultPodSysctls,
          enableContentionProfiling, enableControllerAttachDetach, enableDebugFlagsHandler, enableDebuggingHandlers,
          enableProfilingHandler, enableServer, enableSystemLogHandler, enableSystemLogQuery, enforceNodeAllocatable,
          eventBurst, eventRecordQPS, evictionHard, evictionMaxPodGracePeriod, evictionMinimumReclaim,
          evictionPressureTransitionPeriod, evictionSoft, evictionSoftGracePeriod, failCgroupV1, failSwapOn, featureGates,
          fileCheckFrequency, hairpinMode, healthzBindAddress, healthzPort, httpCheckFrequency, imageGCHighThresholdPercent,
          imageGCLowThresholdPercent, imageMaximumGCAge, imageMinimumGCAge, imagePullCredentialsVerificationPolicy,
          imageServiceEndpoint, iptablesDropBit, iptablesMasqueradeBit, kernelMemcgNotification, kubeAPIBurst, kubeAPIQPS,
          kubeReserved, kubeReservedCgroup, kubeletCgroups, localStorageCapacityIsolation, logging, makeIPTablesUtilChains,
          maxOpenFiles, maxParallelImagePulls, maxPods, memoryManagerPolicy, memoryReservationPolicy, memorySwap, memoryThrottlingFactor,
          mergeDefaultEvictionSettings, nodeLeaseDurationSeconds, nodeStatusMaxImages, nodeStatusReportFrequency,
          nodeStatusUpdateFrequency, oomScoreAdj, podCIDR, podLogsDir, podPidsLimit, podsPerCore, port,
          preloadedImagesVerificationAllowlist, protectKernelDefaults, providerID, qosReserved, readOnlyPort, registerNode,
          registerWithTaints, registryBurst, registryPullQPS, reservedMemory, reservedSystemCPUs, resolvConf,
          rotateCertificates, runOnce, runtimeRequestTimeout, seccompDefault, serializeImagePulls, serverTLSBootstrap,
          showHiddenMetricsForVersion, shutdownGracePeriod, shutdownGracePeriodByPodPriority, shutdownGracePeriodCriticalPods,
          singleProcessOOMKill, staticPodPath, staticPodURL, staticPodURLHeader, streamingConnectionIdleTimeout,
          syncFrequency, systemCgroups, systemReserved, systemReservedCgroup, tlsCertFile, tlsCipherSuites, tlsCurvePreferences, tlsMinVersion,
          tlsPrivateKeyFile, topologyManagerPolicy, topologyManagerPolicyOptions, topologyManagerScope, tracing,
          userNamespaces, volumePluginDir, volumeStatsAggPeriod
          ]
    default: {}
  nodeNameSuffix:
    description: Text that follows Castrum's name for a node in the name of its Node, such as `.example.org`.
    schema: {type: string, pattern: "^([.-][a-z0-9]+)*$", maxLength: 40}
    default: ""
  externalCloudProvider:
    description: Whether a new Node accepts no workloads until a cloud controller manager has initialized it. The add-ons set it.
    type: boolean
    default: false
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [api]
  # client-go reads the client certificate again within five minutes.
  onRenewal: none
  certificates:
    client:
      authority: api
      commonName: "system:node:{{node.registeredName}}{{settings.nodeNameSuffix}}"
      # An admission policy compares the Node with Castrum's groups.
      organizations:
        - "system:nodes"
        - "castrum:node:{{node.name}}"
        - "castrum:node-role:{{node.role}}"
        - "castrum:address:{{node.address}}"
        - "castrum:provider-id:{{node.providerId}}"
      usages: [client]
    # Before 1.36, a client that connects by address gets the certificate from the kubelet's start (kubernetes#133001).
    # A restart would make the node's pods unready until their next probe.
    server: {authority: api, commonName: "{{node.name}}", usages: [server], names: ["{{node.address}}"], longLived: true}
    drain: {authority: api, commonName: "castrum:drain", usages: [client], roles: [master]}
config:
  kubeconfig: common/kubeconfig.hbs
  drain-kubeconfig: control-plane/kubelet/drain-kubeconfig.hbs
  kubelet.yaml: control-plane/kubelet/kubelet.yaml.hbs
  overrides.yaml: control-plane/kubelet/overrides.yaml.hbs
  prepare.sh: control-plane/kubelet/prepare.sh.hbs
  resolvers.sh: control-plane/kubelet/resolvers.sh.hbs
liveConfig:
  # Read only when the node registers. `node-metadata` applies later changes.
  registration.env: control-plane/kubelet/registration.env.hbs
unit: control-plane/kubelet/unit.service.hbs
restartOn: {dns: true}
availability:
  set: control-plane/kubelet/set-availability.sh.hbs
  remove: control-plane/kubelet/remove-node.sh.hbs
  uncordonAfter: [coredns, kube-proxy, network-policy, pod-network]
checks:
  - name: healthy
    description: The kubelet reports that it is healthy.
    restartAfter: 120
    assert:
      http: {url: "http://127.0.0.1:10248/healthz"}
  - name: serves
    description: The kubelet presents a valid certificate to the API server, and refuses anonymous requests.
    every: 30
    restartAfter: 120
    assert:
      http: {url: "https://{{node.address}}:10250/healthz", tls: {ca: "{{secrets}}/api-ca.crt"}, status: 401}
  - name: resolvers
    description: New pods get the node's current resolvers.
    every: 30
    # The script renews the kubelet's copy, so a change needs no restart.
    assert:
      exec: [sh, -eu, "{{config}}/resolvers.sh"]
  - name: registered
    description: The kubelet has registered with the API server.
    # Not the Lease, which the kubelet may create 10 s after the Node.
    every: 30
    assert:
      http:
        url: "https://127.0.0.1:6444/api/v1/nodes/{{node.registeredName}}{{settings.nodeNameSuffix}}"
        tls: {ca: "{{secrets}}/api-ca.crt", certificate: "{{secrets}}/client.crt", key: "{{secrets}}/client.key"}
changes:
  versions:
    package: kubernetes-node
    forward: minor
    back: patch
    reason: Kubernetes upgrades one minor version at a time, and does not support downgrades to an older one.
  settings:
    nodeNameSuffix: {class: forbidden, reason: a Node cannot be renamed}
