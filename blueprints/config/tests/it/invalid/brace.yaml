apiVersion: castrum/v1
sites: { here: { provider: local }
groups: {}
