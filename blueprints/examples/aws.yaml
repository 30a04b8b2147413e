# yaml-language-server: $schema=../schema/blueprint.schema.json

# A cluster of Amazon EC2 over two zones. Credentials are those of your environment or profile.
apiVersion: castrum/v1
name: demo

sites:
  cloud:
    provider: aws
    settings:
      region: eu-central-1
      zones: [eu-central-1a, eu-central-1b]
      # Those who run the cluster, the installer among them: put your own address here.
      admin: [203.0.113.7/32]

groups:
  masters: { role: master, count: 3, size: { cpus: 2, memory: 4GiB, disk: 20GiB } }
  # In subnets without public addresses; they go out through a gateway.
  agents:
    role: agent
    count: 2
    size: { cpus: 2, memory: 4GiB, disk: 20GiB }
  # Reached from outside, by a load balancer; the edge proxy runs here.
  public: { role: public-agent, count: 1, openPorts: [8080/tcp] }

stack: { name: swarm }

timeouts: { boot: 10m }
