apiVersion: castrum/v1
name: offline
sites:
  here: { provider: ssh }
groups:
  servers: { role: master, machines: [{ address: localhost, port: 1 }] }
stack: { name: ./stack }
bundle:
  signers: ["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIH8Iz+VYcJEYt0CW/RAekQpqD4i4nuI7Fz+nOmEd4gUm"]
