version: 0.1
log: {level: error}
storage:
  filesystem: {rootdirectory: images}
http: {addr: "127.0.0.1:5000"}
auth:
  htpasswd: {realm: registry, path: registry.htpasswd}
