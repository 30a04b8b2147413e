category: cluster-management
description: A program that comes with Castrum.
roles: [agent]
source: {program: castrum-kube}
