{{- /*
Initializes each Node from its machine's metadata. Azure's controller manager cannot, because its node controller has no workers.
*/ -}}
{{- $name := "azure-cloud-node-manager" -}}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $name }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      serviceAccountName: {{ $name }}
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      hostNetwork: true
      containers:
        - name: manager
          image: {{ .Values.nodeManagerImage }}
          command: [cloud-node-manager, --node-name=$(NODE_NAME)]
          env: [{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          resources:
            requests: {cpu: 10m, memory: 50Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $name }}}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch, patch, update]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
---
# Every node has a token of this account. Without the policy, a compromised agent could label itself as a master.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: {{ $name }}}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [nodes, nodes/status], operations: [UPDATE]}]
  matchConditions:
    - {name: node-manager, expression: "request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ $name }}'"}
  variables:
    - {name: internal, expression: "object.status.?addresses.orValue([]).filter(entry, entry.type == 'InternalIP')"}
    - {name: provided, expression: "oldObject.metadata.?annotations[?'alpha.kubernetes.io/provided-node-ip'].orValue('')"}
  validations:
    - expression: "object.metadata.name in request.userInfo.extra['authentication.kubernetes.io/node-name']"
      message: the node manager may change only its own Node
    - expression: >-
        [object, oldObject].all(version, version.metadata.labels.all(key,
          !key.matches('^(castrum[.]internal|node-(role|restriction)[.]kubernetes[.]io)/') ||
          object.metadata.labels[?key] == oldObject.metadata.labels[?key]))
      message: the node manager may not change the labels that identify a Node and its role
    - expression: >-
        oldObject.spec.?taints.orValue([]).all(taint,
          taint.key == 'node.cloudprovider.kubernetes.io/uninitialized' || taint in object.spec.?taints.orValue([]))
      message: the node manager may remove only the taint `uninitialized`
    # The API server and the pod network use the first InternalIP. The stack verifies the address that a kubelet provides.
    - expression: >-
        object.status.?addresses == oldObject.status.?addresses ||
        (variables.provided != '' && size(variables.internal) > 0 && variables.internal[0].address == variables.provided)
      message: the first InternalIP must be the address that the kubelet has provided
    - expression: >-
        object.metadata.?annotations[?'alpha.kubernetes.io/provided-node-ip'].orValue('') == variables.provided &&
        object.status.?daemonEndpoints == oldObject.status.?daemonEndpoints && object.spec.?podCIDRs == oldObject.spec.?podCIDRs
      message: the node manager may not change the kubelet's address, port or pod range
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: {{ $name }}}
spec: {policyName: {{ $name }}, validationActions: [Deny]}
