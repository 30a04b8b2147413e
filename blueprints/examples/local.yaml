# yaml-language-server: $schema=../schema/blueprint.schema.json

# A cluster on this machine. Each node runs Debian with systemd in its own namespaces, on a private bridge.
apiVersion: castrum/v1
name: demo

sites:
  here: { provider: local }

groups:
  # Use 3 masters to tolerate the failure of one.
  masters: { role: master, count: 1 }
  # Reachable only from inside the cluster. Workloads run here.
  agents: { role: agent, count: 1 }
  # Reachable from outside. The ingress controller runs here.
  public: { role: public-agent, count: 1 }

stack:
  name: kubernetes
  # This version needs only the package registries. Without this line, a new cluster gets a maintained release from upstream.
  version: 1.34.3
