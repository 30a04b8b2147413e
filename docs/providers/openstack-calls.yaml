# The API calls of the `openstack` provider, for writing a custom policy or access rules.
# The provider only reads the resources under `reads`. It also creates, changes and deletes those under `writes`.
keystone:
  reads: [auth/catalog]
  writes: [auth/tokens]
nova:
  reads: [flavors, limits, os-availability-zone]
  writes: [servers, "servers/{id}/metadata", "servers/{id}/os-volume_attachments"]
  actions: [os-start, os-stop, os-getConsoleOutput]
neutron:
  reads: ["quotas/{project}/details"]
  # Also the interfaces of routers, and the `tags` of all these resources.
  writes: [networks, subnets, routers, ports, floatingips, security-groups, security-group-rules]
cinder:
  reads: [limits, os-availability-zone, snapshots]
  writes: [volumes, "volumes/{id}/metadata"]
  actions: [os-extend]
octavia:
  reads: [providers]
  writes: [loadbalancers, listeners, pools, "pools/{id}/members", healthmonitors]
glance:
  reads: [images]
