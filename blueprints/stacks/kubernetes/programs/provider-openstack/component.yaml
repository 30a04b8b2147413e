category: cluster-management
description: The provider `openstack`, for the component `watch`.
roles: [master]
enabledBy: watch.openstack
source: {program: castrum-provider-openstack}
