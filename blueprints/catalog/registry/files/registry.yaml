version: 0.1
log: {level: warn}
storage:
  filesystem: {rootdirectory: /data}
  delete: {enabled: true}
auth:
  htpasswd: {realm: {{ quote .Release.Name }}, path: /auth/htpasswd}
http:
  addr: ":5000"
  relativeurls: true
  draintimeout: 10s
