apiVersion: castrum/v1
name: "demo
sites:
  here: {}
