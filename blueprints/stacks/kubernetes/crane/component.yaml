category: package-management
description: The program that copies images into the registry.
roles: [master]
enabledBy: registry.enabled
source:
  conda: {package: crane, keep: [bin/crane]}
