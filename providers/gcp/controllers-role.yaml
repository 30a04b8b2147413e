# The permissions of the masters' identity for the cloud add-ons, as a definition for `gcloud iam roles create --file`.
title: Castrum cloud controllers
description: Manages the load balancers and disks of Kubernetes workloads.
stage: GA
includedPermissions:
  # Both controllers
  - compute.instances.get
  - compute.instances.list
  - compute.regionOperations.get
  - compute.zoneOperations.get
  - compute.zones.list
  # The cloud controller manager
  - compute.addresses.create
  - compute.addresses.createInternal
  - compute.addresses.delete
  - compute.addresses.deleteInternal
  - compute.addresses.get
  - compute.addresses.list
  - compute.addresses.use
  - compute.addresses.useInternal
  - compute.firewalls.create
  - compute.firewalls.delete
  - compute.firewalls.get
  - compute.firewalls.update
  - compute.forwardingRules.create
  - compute.forwardingRules.delete
  - compute.forwardingRules.get
  - compute.globalOperations.get
  - compute.healthChecks.create
  - compute.healthChecks.delete
  - compute.healthChecks.get
  - compute.healthChecks.update
  - compute.healthChecks.useReadOnly
  - compute.httpHealthChecks.create
  - compute.httpHealthChecks.delete
  - compute.httpHealthChecks.get
  - compute.httpHealthChecks.update
  - compute.httpHealthChecks.useReadOnly
  - compute.instanceGroups.create
  - compute.instanceGroups.delete
  - compute.instanceGroups.get
  - compute.instanceGroups.list
  - compute.instanceGroups.update
  - compute.instanceGroups.use
  - compute.instances.use
  - compute.networks.get
  - compute.networks.updatePolicy
  - compute.networks.use
  - compute.projects.get
  - compute.regionBackendServices.create
  - compute.regionBackendServices.delete
  - compute.regionBackendServices.get
  - compute.regionBackendServices.update
  - compute.regionBackendServices.use
  - compute.subnetworks.get
  - compute.subnetworks.use
  - compute.targetPools.addInstance
  - compute.targetPools.create
  - compute.targetPools.delete
  - compute.targetPools.get
  - compute.targetPools.removeInstance
  - compute.targetPools.use
  # The disk driver
  - compute.disks.create
  - compute.disks.delete
  - compute.disks.get
  - compute.disks.list
  - compute.disks.resize
  - compute.disks.setLabels
  - compute.disks.use
  - compute.disks.useReadOnly
  - compute.instances.attachDisk
  - compute.instances.detachDisk
