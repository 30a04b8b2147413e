category: networking
description: Traefik, which serves Ingresses and HTTPRoutes on ports 80 and 443.
ingress: true
enabledBy: enabled
requires: [ingress-gateway, ingress-proxy]
source:
  conda: {package: traefik, keep: [bin/traefik]}
upstream:
  - project: traefik
    package: traefik
    path: "v{version}/traefik_v{version}_linux_{arch}.tar.gz"
    files: {bin/traefik: traefik}
account: castrum-ingress
ports:
  - number: 80
    protocol: tcp
    from: outside
    purpose: public HTTP traffic
    healthCheck: {port: 80, http: {path: /.castrum/ingress}}
  - number: 443
    protocol: tcp
    from: outside
    purpose: public HTTPS traffic
    healthCheck: {port: 80, http: {path: /.castrum/ingress}}
  - {number: 6446, protocol: tcp, from: node, purpose: the health check and the metrics of the ingress}
requirements: {cpus: 0.1, memoryMiB: 128}
settings:
  enabled: {description: Whether ingress nodes serve Ingress objects., type: boolean, default: true}
  requestTimeoutSeconds: {description: "How long a client may take to send one request, or 0 for no limit.", type: integer, min: 0, default: 3600}
  reservedHosts:
    description: The namespace that owns a host, even if another uses it first. A wildcard such as `*.example.org` covers all names below it.
    default: {}
    schema:
      type: object
      propertyNames:
        pattern: '^(\*|(\*\.)?[a-z0-9-]+(\.[a-z0-9-]+)*)$'
        description: A host or a wildcard in lowercase letters, or `*` for the rules without a host.
      additionalProperties: {type: string, pattern: "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$", description: The name of a namespace.}
  authAddresses:
    description: The URLs that `forwardAuth` Middlewares of all namespaces may call, besides their own Services.
    default: []
    schema:
      type: array
      items: {type: string, pattern: '^https?://[^/?#@\s]+(/\S*)?$', description: An HTTP or HTTPS URL.}
  extraArgs: {description: Additional flags., type: flags, default: {}}
# Traefik reads all Secrets that it may list, so it has no credential for the API. See `ingress-gateway`.
credentials:
  trust: [ingress]
  # client-go reads the client certificate again within five minutes.
  onRenewal: none
  certificates:
    client: {authority: ingress, commonName: "castrum:ingress:{{node.name}}", usages: [client]}
config:
  kubeconfig: ingress/ingress/kubeconfig.hbs
  routes.yaml: ingress/ingress/routes.yaml.hbs
unit: ingress/ingress/unit.service.hbs
checks:
  - name: answers
    description: Traefik responds on its public port.
    restartAfter: 120
    assert:
      http: {url: "http://{{node.address}}/.castrum/ping"}
  - name: routes
    description: Traefik has loaded the Ingress objects from the API.
    # The Ingress `ingress-probe` has no endpoints, so its status is 503. Without it, the status is 404.
    assert:
      http: {url: "http://127.0.0.1:6446/", status: 503}
