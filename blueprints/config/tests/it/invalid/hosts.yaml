apiVersion: castrum/v1
name: demo
sites:
  rack: { provider: metal, image: { url: "ftp://example.com/debian.raw", path: debian.raw, sha256: abc } }
groups:
  masters:
    role: master
    machines: [{ name: u1 }, { name: u2, user: root }, { name: u1 }]
  agents:
    role: agent
    size: { cpus: 4 }
    machines: [{ name: u3 }, { address: 10.0.0.1 }]
