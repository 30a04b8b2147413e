# yaml-language-server: $schema=../schema/blueprint.schema.json

# A cluster on Google Compute Engine across three zones. It uses your Application Default Credentials.
apiVersion: castrum/v1
name: demo

sites:
  cloud:
    provider: gcp
    settings:
      project: my-project
      region: europe-west3
      zones: [europe-west3-a, europe-west3-b, europe-west3-c]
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
