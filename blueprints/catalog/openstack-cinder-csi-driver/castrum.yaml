category: add-on
# The upstream chart takes the configuration only as a whole file, and mounts its credentials on every node.
addOn:
  kubernetes: "=1.34"
  provider: openstack
  requiredValues:
    - cloudConfig.global.auth-url
    - cloudConfig.global.application-credential-id
    - cloudConfig.global.application-credential-secret
  namespace: cloud-disks
  security: {level: privileged, placement: any}
