category: cluster-management
description: The program with Castrum's controllers, which other components run.
roles: [master, agent, public-agent]
source: {program: castrum-kube}
