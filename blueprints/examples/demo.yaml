# yaml-language-server: $schema=../schema/blueprint.schema.json

# The blueprint of `make demo`: a Kubernetes cluster on this machine, a database, and a web app that counts its visits.
apiVersion: castrum/v1
name: demo

sites:
  here: { provider: local }

groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 1 }
  public: { role: public-agent, count: 1 }

stack:
  name: kubernetes
  # This version needs only the package registries. Without this line, a new cluster gets a maintained release from upstream.
  version: 1.34.3

software:
  db:
    chart: castrum/postgresql
  visits:
    chart: castrum/app
    needs: [db]
    values:
      # Your own image goes here. This one has psql and a small web server, so the demo needs no build.
      image: registry.castrum.internal/castrum/postgresql:17
      command: [busybox, httpd, -f, -p, "8080", -h, /www]
      host: "*"
      # The database's address and its generated password.
      envFromSecrets: [db]
      files:
        /www/cgi-bin/index.cgi: |
          #!/bin/sh
          printf 'Content-Type: text/plain\r\n\r\n'
          psql --quiet --tuples-only --no-align <<SQL
          CREATE TABLE IF NOT EXISTS visits (id serial);
          INSERT INTO visits DEFAULT VALUES RETURNING 'Hello from Castrum! This is visit ' || id || '.';
          SQL
