# The cluster of run.sh, which fills in the `@` placeholders and appends the add-on.
apiVersion: castrum/v1
name: upstream

sites:
  here:
    provider: local
    # metallb.yaml takes an address from the end of this range.
    settings: { cidr: 10.213.0.0/24, outbound: true }

groups:
  masters: { role: master, count: 1, architecture: "@ARCHITECTURE@" }
  agents: { role: agent, count: 2, architecture: "@ARCHITECTURE@" }
  public: { role: public-agent, count: 1, architecture: "@ARCHITECTURE@" }

stack:
  version: "@VERSION@"
