category: add-on
# Upstream has no chart.
addOn:
  kubernetes: ">=1.32, <=1.37"
  provider: gcp
  imageTags: {"1.32": v32.2.5, "1.33": v33.4.0, "1.34": v34.2.0, "1.35": v35.0.8, "1.36": v36.0.7, "1.37": v37.0.1}
  needsIdentity: true
  # Only private agents become targets.
  needsRole: agent
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true, nodeNameSuffix: ""}
    load-balancer: {enabled: false}
  installFirst: true
