category: networking
description: A program from the directory of the CLI.
roles: [master]
source: {program: castrum-kube}
