//! Finds the objects that the cluster's security defaults would refuse.
//!
//! The first plan has no API server to ask, so this repeats the checks of the Pod Security level `baseline`
//! (<https://kubernetes.io/docs/concepts/security/pod-security-standards/>). It only advises; the API decides.

use std::collections::BTreeMap;

use castrum_config::blueprint::Blueprint;
use castrum_config::stack::KubernetesComponent;
use castrum_model::names::Role;
use itertools::Itertools;
use serde::Deserialize;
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

#[derive(Debug)]
pub struct NeededException {
    namespace: String,
    exception: Exception,
    /// `KIND/NAME`.
    object: String,
    /// The feature that needs the exception, such as `hostPath`.
    feature: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    host_network: bool,
    #[serde(rename = "hostPID")]
    host_pid: bool,
    #[serde(rename = "hostIPC")]
    host_ipc: bool,
    security_context: SecurityContext,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    volumes: Vec<BTreeMap<String, Value>>,
    tolerations: Vec<Toleration>,
    priority_class_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    security_context: SecurityContext,
    ports: Vec<ContainerPort>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    host_port: u16,
}

/// The fields of both the pod's and a container's context.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SecurityContext {
    privileged: bool,
    capabilities: Capabilities,
    proc_mount: String,
    seccomp_profile: Profile,
    app_armor_profile: Profile,
    se_linux_options: Profile,
    sysctls: Vec<Sysctl>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Capabilities {
    add: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Profile {
    r#type: String,
}

#[derive(Deserialize)]
struct Sysctl {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Toleration {
    key: String,
    effect: String,
}

impl PodSpec {
    /// Also finds the pods of custom resources that have a pod template.
    fn of(object: &Value) -> Option<Self> {
        let pointer = match string(object, "/kind") {
            "Pod" => "/spec",
            "CronJob" => "/spec/jobTemplate/spec/template/spec",
            _ => "/spec/template/spec",
        };
        Self::deserialize(without_nulls(object.pointer(pointer)?)).ok()
    }

    fn privileged_features(&self) -> Vec<&str> {
        let containers = || self.containers.iter().chain(&self.init_containers);
        let mut features = vec![
            ("hostNetwork", self.host_network),
            ("hostPID", self.host_pid),
            ("hostIPC", self.host_ipc),
            ("hostPath", self.volumes.iter().any(|volume| volume.contains_key("hostPath"))),
            ("hostPort", containers().flat_map(|container| &container.ports).any(|port| port.host_port != 0)),
        ];

        for context in
            containers().map(|container| &container.security_context).chain([&self.security_context])
        {
            let selinux = &context.se_linux_options.r#type;
            features.extend([
                ("privileged", context.privileged),
                ("procMount", context.proc_mount == "Unmasked"),
                ("seccompProfile", context.seccomp_profile.r#type == "Unconfined"),
                ("appArmorProfile", context.app_armor_profile.r#type == "Unconfined"),
                ("seLinuxOptions", !selinux.is_empty() && !selinux.starts_with("container_")),
            ]);
            for name in &context.capabilities.add {
                features.push((name, !CAPABILITIES.contains(&name.as_str())));
            }
            for Sysctl { name } in &context.sysctls {
                features.push((name, !SYSCTLS.iter().any(|safe| name.starts_with(safe))));
            }
        }

        features.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name).collect()
    }

    fn tolerates(&self, role: Role) -> bool {
        let name = if role == Role::Master { "control-plane".to_owned() } else { role.to_string() };
        let taint = format!("node-role.kubernetes.io/{name}");
        self.tolerations.iter().any(|Toleration { key, effect }| {
            (key.is_empty() || *key == taint) && matches!(effect.as_str(), "" | "NoSchedule")
        })
    }
}

/// Charts often leave a key without a value.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().filter(|item| !item.is_null()).map(without_nulls).collect(),
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, field)| !field.is_null())
            .map(|(key, field)| (key, without_nulls(field)))
            .collect(),
        scalar => scalar.clone(),
    }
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
        if let Some(pod) = PodSpec::of(object) {
            features.extend(
                pod.privileged_features().into_iter().map(|name| (Exception::Privileged, name.to_owned())),
            );
            if pod.priority_class_name.starts_with("system-") {
                features.push((Exception::SystemPriority, pod.priority_class_name.clone()));
            }
            let roles = [Role::Master, Role::Agent, Role::PublicAgent]
                .into_iter()
                .filter(|role| pod.tolerates(*role));
            features.extend(
                roles.map(|role| (Exception::Placement(role), format!("a toleration for {role} nodes"))),
            );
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

/// For each namespace that lacks exceptions in `blueprint`, a warning that ends with the line to add.
pub fn warnings(needed: &[NeededException], blueprint: &Blueprint) -> Vec<String> {
    let mut by_namespace: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for missing in needed.iter().filter(|needed| !needed.is_granted(blueprint)) {
        by_namespace.entry(&missing.namespace).or_default().push(missing);
    }

    let warnings = by_namespace.into_iter().map(|(namespace, missing)| {
        let join = |part: fn(&NeededException) -> String| {
            missing.iter().copied().map(part).sorted().dedup().join(", ")
        };
        format!(
            "the cluster will refuse {}, because of {}. If you trust everyone who can use the namespace, add this under \
             `stack.settings.{COMPONENT}.{SETTING}`: `{namespace}: {{ {} }}`",
            join(|missing| missing.object.clone()),
            join(|missing| missing.feature.clone()),
            join(|missing| missing.exception.declaration()[..2].join(": ")),
        )
    });
    warnings.collect()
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
        warnings(&needed_exceptions(&objects, namespace, &[]), &blueprint).concat()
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
