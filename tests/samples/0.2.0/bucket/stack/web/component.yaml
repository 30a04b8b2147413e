category: networking
description: Serves one static page.
roles: [master, agent, public-agent]
requires: [etcd]
source:
  deb: {packages: [nginx], without: [nginx-common], keep: [usr/sbin/nginx]}
account: castrum-web
ports:
  - {number: 80, protocol: tcp, from: outside, purpose: the page}
requirements: {memoryMiB: 16}
settings:
  greeting: {description: The first word of the page., default: hello}
  directives: {description: Further directives for the server block of nginx., default: ""}
config:
  index.html: web/index.html.hbs
  nginx.conf: web/nginx.conf.hbs
unit: web/unit.service.hbs
restartOn: {nodeCertificate: false}
availability:
  set: web/set-availability.sh.hbs
  remove: web/remove-node.sh.hbs
checks:
  - name: answers
    description: The server returns the page.
    assert:
      http: {url: "http://{{node.address}}/", status: 200}
