apiVersion: castrum/v1
name: !!str demo
sites:
  here: &site { provider: local }
  there: *site
  other: *nothing
groups:
  masters:
    <<: { role: master }
    count: 3
  ? [a, b]
  : { role: agent }
  : { role: agent }
