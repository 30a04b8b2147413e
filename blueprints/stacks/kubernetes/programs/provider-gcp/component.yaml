category: cluster-management
description: The provider `gcp`, for the component `watch`.
roles: [master]
enabledBy: watch.gcp
source: {program: castrum-provider-gcp}
