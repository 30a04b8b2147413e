category: iam-and-security
description: Applies the admission policies that confine tenants, and the blueprint's exceptions to them.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
settings:
  namespaces:
    description: The exceptions to the security defaults, by namespace. Castrum creates a missing namespace.
    default: {}
    schema:
      type: object
      propertyNames:
        pattern: "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$"
        not: {const: castrum-system}
        description: A namespace other than `castrum-system`, in lowercase letters, digits and `-`.
      additionalProperties:
        type: object
        additionalProperties: false
        properties:
          level: {enum: [privileged, baseline, restricted], description: "The Pod Security level; by default `baseline`."}
          placement:
            enum: [schedulable, any]
            description: With `any`, pods may also run on masters and public agents that are not `schedulable`, and use the system priority classes.
          metadata: {type: boolean, description: Whether pods may reach the cloud's metadata service.}
          externalIPs: {type: boolean, description: "Whether Services may have `externalIPs`."}
          publicLoadBalancers: {type: boolean, description: Whether Services may get public load balancers in a `private` site.}
          allImages: {type: boolean, description: Whether pods may run the images of other namespaces.}
          sharedHosts: {type: boolean, description: Whether Ingresses and HTTPRoutes may use the hosts of other namespaces.}
credentials:
  trust: [api]
  onRenewal: reload
  certificates:
    client: {authority: api, commonName: "castrum:security", usages: [client]}
config:
  kubeconfig: programs/castrum-kube/apply-kubeconfig.hbs
  objects.yaml: control-plane/security/objects.yaml.hbs
unit: programs/castrum-kube/apply.service.hbs
checks:
  - name: applied
    description: All objects exist.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
