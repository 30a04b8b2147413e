# The blueprint's `watch.onMasters` chooses these settings.
category: cluster-management
description: Runs `castrum watch`, which repairs, updates and scales the cluster. One master acts at a time.
roles: [master]
enabledBy: arguments
requires: [castrum-kube, provider-aws, provider-azure, provider-gcp, provider-openstack]
source: {program: castrum}
account: castrum-watch
directories:
  - {path: /var/lib/castrum/watch, mode: "0700"}
requirements: {memoryMiB: 128}
settings:
  arguments: {description: The location of the state., default: [], schema: {type: array, items: {type: string}}}
  secrets:
    description: The reference to each credential, by the name of its variable.
    default: {}
    schema: {type: object, additionalProperties: {type: string}}
  variables: {description: The variables that get the value of their secret., default: [], schema: {type: array, items: {type: string}}}
  files: {description: The variables that get the path of their secret., default: [], schema: {type: array, items: {type: string}}}
  aws: {description: Whether a site has this provider., type: boolean, default: false}
  azure: {description: Whether a site has this provider., type: boolean, default: false}
  gcp: {description: Whether a site has this provider., type: boolean, default: false}
  openstack: {description: Whether a site has this provider., type: boolean, default: false}
credentials:
  fromSetting: secrets
  onRenewal: none
config:
  start.sh: control-plane/watch/start.sh.hbs
unit: control-plane/watch/unit.service.hbs
checks:
  - name: state
    description: The command has read the state and opened the keyring. A failed pass raises an alert, and does not fail this check.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
