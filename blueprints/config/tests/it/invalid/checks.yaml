apiVersion: castrum/v1
name: checks
sites: { here: { provider: local } }
groups: { masters: { role: master, count: 3 }, agents: { role: agent } }
checks:
  escapes: { description: The check passes., run: ../etc/passwd }
  no-roles: { description: The check passes., run: a.sh, roles: [] }
  this-name-is-one-that-is-quite-too-long: { description: The check passes., run: a.sh }
  wrong: { run: a.sh, roles: [mastr], evry: 5s }
