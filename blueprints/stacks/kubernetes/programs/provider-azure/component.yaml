category: cluster-management
description: The provider `azure`, for the component `watch`.
roles: [master]
enabledBy: watch.azure
source: {program: castrum-provider-azure}
