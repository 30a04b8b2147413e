# yaml-language-server: $schema=../schema/blueprint.schema.json

# A cluster on this machine that runs the example stack, etcd and a web server, instead of Kubernetes.
apiVersion: castrum/v1
name: demo-stack

sites:
  here: { provider: local }

groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 1 }
  public: { role: public-agent, count: 1 }

stack: { name: ./stack }
