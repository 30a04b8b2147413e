apiVersion: castrum/v1
name: demo
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent }
repositories:
  castrum: ./charts
  private: https://me:hunter2@charts.example.org
  acme: charts.example.org
software:
  empty: {}
  both: { chart: castrum/app, manifests: ./k8s }
  short: { chart: postgresql, version: 1.10, namespace: Shop }
  typo: { chart: acne/shop, needs: [emtpy] }
  plain: { manifests: ./k8s, version: 1.x, values: { a: b } }
  old:
    compose: ./compose.yaml
  hen: { chart: castrum/app, needs: [egg] }
  egg: { chart: castrum/app, needs: [hen] }
  leak:
    chart: castrum/app
    values: { token: x }
    secrets:
      password: hunter2
      nested: { password: hunter2 }
      token: env:TOKEN
  list: { chart: castrum/app, secrets: [hunter2] }
bundle:
  signers: [me@example.org]
