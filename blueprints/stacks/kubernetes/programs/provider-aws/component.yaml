category: cluster-management
description: The provider `aws`, for the component `watch`.
roles: [master]
enabledBy: watch.aws
source: {program: castrum-provider-aws}
