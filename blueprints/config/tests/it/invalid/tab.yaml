apiVersion: castrum/v1
name: demo
sites:
	here: { provider: local }
