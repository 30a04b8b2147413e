apiVersion: castrum/v1
name: bucket
sites:
  here: { provider: sim }
groups:
  masters: { role: master }
  agents: { role: agent }
stack: { name: ./stack }
state: { url: "s3://clusters/bucket", endpoint: "http://127.0.0.1:9000", lease: 40s }
