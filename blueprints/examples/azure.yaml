# yaml-language-server: $schema=../schema/blueprint.schema.json

# A cluster on Microsoft Azure across three zones. Credentials come from your environment or `az login`.
apiVersion: castrum/v1
name: demo

sites:
  cloud:
    provider: azure
    settings:
      subscription: 00000000-0000-0000-0000-000000000000
      # An existing resource group.
      resourceGroup: castrum-demo
      region: germanywestcentral
      zones: ["1", "2", "3"]
      # Address ranges that may administer the cluster. Put the address that you run `castrum` from here.
      admin: [203.0.113.7/32]

groups:
  masters: { role: master, count: 3, size: { cpus: 2, memory: 4GiB, disk: 20GiB } }
  # Private subnets, with outbound traffic through a NAT gateway.
  agents:
    role: agent
    count: 2
    size: { cpus: 2, memory: 4GiB, disk: 20GiB }
  # Reachable from outside through a load balancer. The ingress controller runs here.
  public: { role: public-agent, count: 1, openPorts: [8080/tcp] }

stack: { name: kubernetes }

# Sends alerts to the incoming webhook of a chat.
# alerts: { webhook: "env:CHAT_URL" }

timeouts: { boot: 10m }
