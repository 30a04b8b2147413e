//! Finds the objects that the cluster's security defaults would refuse.
//!
//! The first plan has no API server to ask, so this repeats the checks of the Pod Security level `baseline`
//! (<https://kubernetes.io/docs/concepts/security/pod-security-standards/>). It only advises; the API decides.

use std::collections::BTreeMap;
use std::fmt;

use castrum_config::blueprint::Blueprint;
use castrum_config::stack::KubernetesComponent;
use castrum_model::names::Role;
use itertools::Itertools;
use serde_json::Value;

use crate::kubernetes::manifest::{display_name, list, name_of, namespace_of, string};

/// The component whose setting [`SETTING`] has the exceptions.
pub const COMPONENT: &str = KubernetesComponent::Security.as_str();
pub const SETTING: &str = "namespaces";

const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// The beginnings of the allowed names.
const SYSCTLS: [&str; 9] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exception {
    Privileged,
    /// For the nodes of this role that are not schedulable.
    Placement(Role),
    SystemPriority,
    ExternalIps,
}

impl Exception {
    /// The key and value in the blueprint, and the namespace label that gets this value.
    fn declaration(self) -> [&'static str; 3] {
        match self {
            Self::Privileged => ["level", "privileged", "pod-security.kubernetes.io/enforce"],
            Self::Placement(_) | Self::SystemPriority => ["placement", "any", "castrum.internal/placement"],
            Self::ExternalIps => ["externalIPs", "true", "castrum.internal/allow-external-ips"],
        }
    }
}

#[derive(Debug, Clone)]
pub struct NeededException {
    namespace: String,
    exception: Exception,
    /// `KIND/NAME`.
    object: String,
    /// The feature that needs the exception, such as `hostPath`.
    feature: String,
}

/// Also finds the pods of custom resources that have a pod template.
fn pod_spec(object: &Value) -> Option<&Value> {
    object.pointer(match string(object, "/kind") {
        "Pod" => "/spec",
        "CronJob" => "/spec/jobTemplate/spec/template/spec",
        _ => "/spec/template/spec",
    })
}

/// Charts often leave a key without a value, so null counts as absent.
fn privileged_features(pod: &Value) -> Vec<&str> {
    let containers = || list(pod, "/containers").iter().chain(list(pod, "/initContainers"));
    let mut ports = containers().flat_map(|container| list(container, "/ports"));
    let mut features = vec![
        ("hostNetwork", pod["hostNetwork"] == true),
        ("hostPID", pod["hostPID"] == true),
        ("hostIPC", pod["hostIPC"] == true),
        ("hostPath", list(pod, "/volumes").iter().any(|volume| !volume["hostPath"].is_null())),
        ("hostPort", ports.any(|port| port["hostPort"].as_u64().is_some_and(|number| number != 0))),
    ];

    for context in containers().chain([pod]).map(|owner| &owner["securityContext"]) {
        let selinux = string(context, "/seLinuxOptions/type");
        features.extend([
            ("privileged", context["privileged"] == true),
            ("procMount", context["procMount"] == "Unmasked"),
            ("seccompProfile", context["seccompProfile"]["type"] == "Unconfined"),
            ("appArmorProfile", context["appArmorProfile"]["type"] == "Unconfined"),
            ("seLinuxOptions", !selinux.is_empty() && !selinux.starts_with("container_")),
        ]);
        for name in list(context, "/capabilities/add").iter().filter_map(Value::as_str) {
            features.push((name, !CAPABILITIES.contains(&name)));
        }
        for name in list(context, "/sysctls").iter().filter_map(|sysctl| sysctl["name"].as_str()) {
            features.push((name, !SYSCTLS.iter().any(|safe| name.starts_with(safe))));
        }
    }

    features.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name).collect()
}

fn tolerates(pod: &Value, role: Role) -> bool {
    let name = if role == Role::Master { "control-plane".to_owned() } else { role.to_string() };
    let taint = format!("node-role.kubernetes.io/{name}");
    list(pod, "/tolerations").iter().filter(|toleration| toleration.is_object()).any(|toleration| {
        let key = string(toleration, "/key");
        (key.is_empty() || key == taint) && matches!(string(toleration, "/effect"), "" | "NoSchedule")
    })
}

/// The exceptions that `objects` need, unless a Namespace among them or in `live_namespaces` has the label.
pub fn needed_exceptions(
    objects: &[Value],
    default_namespace: &str,
    live_namespaces: &[Value],
) -> Vec<NeededException> {
    let mut needed = Vec::new();
    for object in objects {
        let mut features = Vec::new();
        if let Some(pod) = pod_spec(object) {
            for name in privileged_features(pod) {
                features.push((Exception::Privileged, name.to_owned()));
            }
            let priority = string(pod, "/priorityClassName");
            if priority.starts_with("system-") {
                features.push((Exception::SystemPriority, priority.to_owned()));
            }
            for role in [Role::Master, Role::Agent, Role::PublicAgent] {
                if tolerates(pod, role) {
                    features.push((Exception::Placement(role), format!("a toleration for {role} nodes")));
                }
            }
        }
        if object["kind"] == "Service" && !list(object, "/spec/externalIPs").is_empty() {
            features.push((Exception::ExternalIps, "externalIPs".to_owned()));
        }

        needed.extend(features.into_iter().map(|(exception, feature)| NeededException {
            namespace: namespace_of(object, default_namespace).to_owned(),
            exception,
            object: display_name(object),
            feature,
        }));
    }

    for namespace in objects.iter().filter(|object| object["kind"] == "Namespace").chain(live_namespaces) {
        needed.retain(|needed| {
            let [_, value, label] = needed.exception.declaration();
            name_of(namespace) != needed.namespace || namespace["metadata"]["labels"][label] != value
        });
    }
    needed
}

impl NeededException {
    fn is_granted(&self, blueprint: &Blueprint) -> bool {
        if let Exception::Placement(role) = self.exception
            && blueprint.groups.values().all(|group| group.role != role || group.is_schedulable())
        {
            return true;
        }
        let [key, value, _] = self.exception.declaration();
        let settings = blueprint.stack.settings.get(COMPONENT);
        match settings.and_then(|settings| settings.get(SETTING)?.get(&self.namespace)?.get(key)) {
            Some(declared) => declared == value || declared == true,
            None => self.namespace == "kube-system" && self.exception != Exception::ExternalIps,
        }
    }
}

/// The exceptions that one namespace lacks. Its text, which a release's warnings include, ends with the line to add.
#[derive(Debug, Clone)]
pub struct MissingExceptions {
    namespace: String,
    needed: Vec<NeededException>,
}

impl fmt::Display for MissingExceptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { namespace, needed } = self;
        let join = |part: fn(&NeededException) -> String| needed.iter().map(part).sorted().dedup().join(", ");
        write!(
            f,
            "the cluster will refuse {}, because of {}. If you trust everyone who can use the namespace, add this under \
             `stack.settings.{COMPONENT}.{SETTING}`: `{namespace}: {{ {} }}`",
            join(|missing| missing.object.clone()),
            join(|missing| missing.feature.clone()),
            join(|missing| missing.exception.declaration()[..2].join(": ")),
        )
    }
}

/// Those of `needed` that `blueprint` does not grant, by namespace.
pub fn missing_exceptions(needed: &[NeededException], blueprint: &Blueprint) -> Vec<MissingExceptions> {
    let mut by_namespace: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for missing in needed.iter().filter(|needed| !needed.is_granted(blueprint)) {
        by_namespace.entry(missing.namespace.clone()).or_default().push(missing.clone());
    }
    by_namespace.into_iter().map(|(namespace, needed)| MissingExceptions { namespace, needed }).collect()
}

#[cfg(test)]
mod tests {
    use castrum_config::{check, document};

    use super::*;
    use crate::chart::{documents, parse_document};

    const EXPORTER: &str = "
kind: DaemonSet
metadata: {name: exporter}
spec:
  template:
    spec:
      securityContext:
      tolerations: [{operator: Exists}]
      volumes: [{name: root, hostPath: {path: /}}]
      containers: [{securityContext: {capabilities: {add: [CHOWN, SYS_TIME]}}}]
";

    fn warning(objects: &str, namespace: &str, exceptions: &str) -> String {
        let blueprint = format!(
            "apiVersion: castrum/v1\nname: test\nsites: {{here: {{provider: sim}}}}\n\
             groups: {{masters: {{role: master}}, agents: {{role: agent}}}}\n\
             stack: {{settings: {{security: {{namespaces: {{{exceptions}}}}}}}}}"
        );
        let blueprint =
            check::check(&document::read("cluster.yaml", blueprint.as_bytes())).unwrap().blueprint;
        let objects: Vec<_> = documents(objects).map(|text| parse_document(text).unwrap()).collect();
        missing_exceptions(&needed_exceptions(&objects, namespace, &[]), &blueprint).iter().join("")
    }

    #[test]
    fn suggested_line_removes_the_warning() {
        let text = warning(EXPORTER, "ops", "other: {level: privileged}");
        assert!(
            text.contains(
                "DaemonSet/exporter, because of SYS_TIME, a toleration for master nodes, hostPath."
            ),
            "{text}"
        );

        let line = text.rsplit('`').nth(1).unwrap();
        assert_eq!(line, "ops: { level: privileged, placement: any }");
        assert_eq!(warning(EXPORTER, "ops", line), "");
    }

    #[test]
    fn kube_system_and_labels_of_the_chart_count_as_exceptions() {
        assert_eq!(warning(EXPORTER, "kube-system", ""), "");

        let labeled = "{kind: Namespace, metadata: {name: ops, labels: {pod-security.kubernetes.io/enforce: privileged}}}";
        assert!(
            warning(&format!("{EXPORTER}---\n{labeled}"), "ops", "").ends_with("`ops: { placement: any }`")
        );
    }
}
