apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: castrum-release-records}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [secrets], operations: [CREATE, UPDATE, DELETE]}]
  matchConditions:
    # Helm finds a record by its name or by its labels, and ignores its type.
    - name: helm-record
      expression: >-
        [object, oldObject].exists(secret, secret != null &&
          (secret.metadata.name.startsWith('sh.helm.release.v1.') || secret.metadata.?labels.?owner.orValue('') == 'helm'))
    # With a probe, an administrator finds out whether the policy is in force.
    - name: not-an-administrator
      expression: >-
        (object != null && object.?type.orValue('') == 'castrum.internal/probe') ||
        !authorizer.group('*').resource('*').check('*').allowed()
    # A key rotation writes every Secret again, unchanged.
    - name: changed
      expression: >-
        object == null || oldObject == null ||
        object.?data != oldObject.?data ||
        object.?immutable != oldObject.?immutable ||
        object.metadata.?labels != oldObject.metadata.?labels ||
        object.metadata.?finalizers != oldObject.metadata.?finalizers ||
        object.metadata.?ownerReferences != oldObject.metadata.?ownerReferences
  variables:
    - name: versions
      expression: "[object, oldObject].filter(secret, secret != null).map(secret, secret.metadata)"
    - name: releases
      expression: >-
        variables.versions.map(version, version.?labels.?name.orValue('')) +
        variables.versions.filter(version, version.name.matches('^sh[.]helm[.]release[.]v1[.].+[.]v[0-9]+$'))
          .map(version, version.name.substring(size('sh.helm.release.v1.'), version.name.lastIndexOf('.v')))
  validations:
    - expression: >-
        (object == null && has(namespaceObject.metadata.deletionTimestamp)) ||
        !variables.releases.exists(name, ('castrum.internal/release.' + name) in namespaceObject.metadata.labels)
      messageExpression: >-
        'this Helm release in the namespace ' + request.namespace +
        ' belongs to the blueprint of the cluster; change it there, or give your release another name'
      reason: Forbidden
    - expression: "object == null || !object.metadata.?labels[?'castrum.internal/digest'].hasValue()"
      message: only an administrator can give a Helm release the label castrum.internal/digest
      reason: Forbidden
