apiVersion: castrum/v1
name: checks
sites: { here: { provider: local } }
groups: { masters: { role: master, count: 3 }, agents: { role: agent } }
checks:
  climbs: { description: It holds., run: ../etc/passwd }
  nobody: { description: It holds., run: a.sh, roles: [] }
  this-name-is-one-that-is-quite-too-long: { description: It holds., run: a.sh }
  wrong: { run: a.sh, roles: [mastr], evry: 5s }
