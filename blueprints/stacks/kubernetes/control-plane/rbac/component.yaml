category: iam-and-security
description: Gives the blueprint's users their accounts, and grants users and groups their roles.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
settings:
  users:
    description: >-
      The users by name, each with `groups` and `roles`. A role is a ClusterRole such as `view`, `edit` or `admin`, for one
      `namespace` or for the whole cluster.
    schema:
      type: object
      propertyNames: &name {type: string, pattern: "^[A-Za-z0-9][A-Za-z0-9@._:+-]*$", not: {pattern: "^(system|castrum):"},
        description: "A name of letters, digits and `@._:+-` that does not begin with `system:` or `castrum:`."}
      additionalProperties:
        type: object
        additionalProperties: false
        properties:
          groups: {type: array, items: *name}
          roles: &roles
            type: array
            items:
              type: object
              additionalProperties: false
              required: [role]
              # Kubernetes accepts a binding to a missing role, so a misspelled name would silently grant nothing.
              if: {required: [custom], properties: {custom: {const: true}}}
              else: {properties: {role: {enum: [view, edit, admin, cluster-admin]}}}
              properties:
                role:
                  type: string
                  pattern: "^[A-Za-z0-9][A-Za-z0-9._:-]*$"
                  description: "One of `view`, `edit`, `admin` and `cluster-admin`. For any other ClusterRole, add `custom: true`."
                custom:
                  type: boolean
                  description: Allows any ClusterRole as `role`. It may be created later, and grants nothing until then.
                namespace:
                  type: string
                  pattern: "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$"
                  # A role there could request the token of any user.
                  not: {const: castrum-users}
                  description: The namespace in which the role applies, in lowercase letters, digits and `-`, but not `castrum-users`. By default, all.
    default: {}
  groups:
    description: The groups by name, each with `roles`.
    schema:
      type: object
      propertyNames: *name
      additionalProperties:
        type: object
        additionalProperties: false
        properties: {roles: *roles}
    default: {}
credentials:
  trust: [api]
  onRenewal: reload
  certificates:
    client: {authority: api, commonName: "castrum:rbac", organizations: ["system:masters"], usages: [client]}
config:
  kubeconfig: programs/castrum-kube/apply-kubeconfig.hbs
  objects.yaml: control-plane/rbac/objects.yaml.hbs
unit: programs/castrum-kube/apply.service.hbs
checks:
  - name: applied
    description: All objects exist.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
