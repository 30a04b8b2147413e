category: package-management
description: The program that copies images into the registry.
roles: [master]
enabledBy: registry.enabled
source:
  conda: {package: crane, keep: [bin/crane]}
upstream:
  - project: crane
    package: crane
    path: "v{version}/go-containerregistry_Linux_{arch}.tar.gz"
    archNames: {amd64: x86_64}
    files: {bin/crane: crane}
