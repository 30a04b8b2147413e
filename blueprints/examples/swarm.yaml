# yaml-language-server: $schema=../schema/blueprint.schema.json

# A Docker Swarm cluster on this machine: the small alternative to Kubernetes.
apiVersion: castrum/v1
name: demo-swarm

sites:
  here: { provider: local }

groups:
  masters: { role: master, count: 3 }
  # Reachable only from inside the cluster. Workloads run here.
  agents: { role: agent, count: 1 }
  # Reachable from outside. The edge proxy runs here.
  public: { role: public-agent, count: 1 }

stack: { name: swarm }
