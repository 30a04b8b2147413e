# yaml-language-server: $schema=../schema/blueprint.schema.json

# Existing hosts, reached over SSH. Castrum uses the SSH agent's keys and `~/.ssh/config` unless the blueprint overrides
# them. Host keys are always verified.
apiVersion: castrum/v1
name: rack

sites:
  cellar: { provider: ssh }

groups:
  # `count` defaults to the number of machines listed.
  masters:
    role: master
    machines:
      - { address: 10.0.0.11, privateAddress: 10.1.0.11, user: root }
      - { address: 10.0.0.12, privateAddress: 10.1.0.12, user: root }
      - { address: 10.0.0.13, privateAddress: 10.1.0.13, user: root }
  workers:
    role: agent
    machines:
      # A host alias from `~/.ssh/config`.
      - { address: worker-one }
      - address: worker-two.example.org
        port: 2222
        user: admin
        key: ~/.ssh/id_ed25519
        hostKey: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHBlOzfp2k9DkdtYB0UiZs6rGjJ4tCZs1Tt5FCBqeXfz
  edge:
    role: public-agent
    machines:
      - { address: 10.0.0.31, privateAddress: 10.1.0.31, user: root }
