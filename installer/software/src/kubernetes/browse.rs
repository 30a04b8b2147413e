//! Reads the objects and the logs that the dashboard shows.
//!
//! Each kind lists the fields that leave this module. Secrets also end up in environment variables, arguments, the
//! headers of probes and routes, and annotations such as kubectl's copy of a manifest, so none of these is listed.

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, LogParams};
use kube::{Api, Client};
use serde::Serialize;
use serde_json::{Value, json};

use super::ext::{ApiExt as _, ClientExt as _};
use super::scope::{Permission, Scope, may};
use crate::{Error, ErrorKind};

const LOG_LINES: i64 = 300;
const MAX_LOG_BYTES: i64 = 8 << 20;

pub struct Kind {
    group: &'static str,
    version: &'static str,
    name: &'static str,
    /// The name by which a page asks for the kind. It is the resource, except for that of the metrics API.
    pub id: &'static str,
    /// Paths with dots, which also pass through lists.
    fields: &'static [&'static str],
}

const METADATA: [&str; 6] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "metadata.ownerReferences",
];

const POD: &[&str] = &[
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.containers.name",
    "spec.containers.image",
    "spec.containers.resources",
    "spec.initContainers.name",
    "spec.initContainers.image",
    "spec.initContainers.resources",
    "spec.initContainers.restartPolicy",
    "spec.volumes.persistentVolumeClaim",
    "status",
];
const WORKLOAD: &[&str] = &[
    "spec.replicas",
    "spec.completions",
    "spec.schedule",
    "spec.suspend",
    "spec.template.spec.containers.image",
    "spec.jobTemplate.spec.template.spec.containers.image",
    "status",
];
const AUTOSCALER: &[&str] =
    &["spec.scaleTargetRef", "spec.minReplicas", "spec.maxReplicas", "status.conditions"];
const EVENT: &[&str] =
    &["involvedObject", "type", "reason", "message", "count", "series", "lastTimestamp", "eventTime"];
const CLAIM: &[&str] = &["spec.resources", "spec.storageClassName", "status"];
const VOLUME: &[&str] = &["spec.capacity", "spec.claimRef", "spec.persistentVolumeReclaimPolicy", "status"];
const INGRESS: &[&str] = &[
    "metadata.annotations.traefik.ingress.kubernetes.io/router.middlewares",
    "spec.rules",
    "spec.defaultBackend",
    "status",
];
const HTTP_ROUTE: &[&str] = &[
    "spec.hostnames",
    "spec.rules.matches.path",
    "spec.rules.backendRefs.name",
    "spec.rules.filters.type",
    "spec.rules.filters.extensionRef",
    "status",
];
const ENDPOINTS: &[&str] = &["metadata.labels.kubernetes.io/service-name", "endpoints.conditions"];
const ROUTE_REPORT: &[&str] = &["routeUid", "problem", "certificates", "requests", "missingRequests"];
const VOLUME_REPORT: &[&str] =
    &["node", "usedBytes", "missingUse", "lastBackup", "lastTestRestore", "backupProblems"];

const OBSERVABILITY: &str = castrum_kube_api::observability::GROUP;

pub const KINDS: &[Kind] = &[
    Kind::v1("", "Pod", "pods", POD),
    Kind::v1("", "Event", "events", EVENT),
    Kind::v1("", "PersistentVolumeClaim", "persistentvolumeclaims", CLAIM),
    Kind::v1("", "PersistentVolume", "persistentvolumes", VOLUME),
    Kind::v1("apps", "Deployment", "deployments", WORKLOAD),
    Kind::v1("apps", "StatefulSet", "statefulsets", WORKLOAD),
    Kind::v1("apps", "DaemonSet", "daemonsets", WORKLOAD),
    Kind::v1("apps", "ReplicaSet", "replicasets", &[]),
    Kind::v1("batch", "Job", "jobs", WORKLOAD),
    Kind::v1("batch", "CronJob", "cronjobs", WORKLOAD),
    Kind::v1("networking.k8s.io", "Ingress", "ingresses", INGRESS),
    Kind::v1("gateway.networking.k8s.io", "HTTPRoute", "httproutes", HTTP_ROUTE),
    Kind::v1("discovery.k8s.io", "EndpointSlice", "endpointslices", ENDPOINTS),
    Kind::v1(OBSERVABILITY, "RouteReport", "routes", ROUTE_REPORT),
    Kind::v1(OBSERVABILITY, "VolumeReport", "volumes", VOLUME_REPORT),
    Kind {
        version: "v2",
        ..Kind::v1("autoscaling", "HorizontalPodAutoscaler", "horizontalpodautoscalers", AUTOSCALER)
    },
    Kind { version: "v1beta1", ..Kind::v1("metrics.k8s.io", "PodMetrics", "podmetrics", &["containers"]) },
];

impl Kind {
    const fn v1(
        group: &'static str,
        name: &'static str,
        id: &'static str,
        fields: &'static [&'static str],
    ) -> Self {
        Self { group, version: "v1", name, id, fields }
    }

    fn resource(&self) -> &'static str {
        if self.name == "PodMetrics" { "pods" } else { self.id }
    }

    /// The objects in `scope`. Empty if the API does not serve the kind.
    pub async fn list(&self, client: &Client, scope: &Scope) -> Result<Vec<Value>, Error> {
        let namespaces = match scope {
            Scope::Namespaces(names) if self.name != "PersistentVolume" => {
                names.iter().map(|name| Some(name.as_str())).collect()
            }
            _ => vec![None],
        };
        let lists =
            try_join_all(namespaces.into_iter().map(|namespace| self.list_in(client, namespace))).await?;
        Ok(lists.iter().flatten().map(|object| self.redact(json!(object))).collect())
    }

    async fn list_in(&self, client: &Client, namespace: Option<&str>) -> Result<Vec<DynamicObject>, Error> {
        let kind = GroupVersionKind::gvk(self.group, self.version, self.name);
        let resource = ApiResource::from_gvk_with_plural(&kind, self.resource());
        let api: Api<DynamicObject> = match namespace {
            Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
            None => Api::all_with(client.clone(), &resource),
        };

        let listed = api.list_all().await;
        let permission = Permission { verb: "list", group: self.group, resource: self.resource(), namespace };
        if listed.is_err() && matches!(may(client, permission).await, Ok(false)) {
            return Err(forbidden(&format!("list {}", self.id), namespace));
        }
        listed
    }

    fn redact(&self, mut object: Value) -> Value {
        retain(&mut object, &[&METADATA, self.fields].concat());
        // The items of a list have no kind.
        object["kind"] = self.name.into();
        object
    }
}

/// Removes all fields that are not on one of `paths`.
fn retain(value: &mut Value, paths: &[&str]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| retain(item, paths)),
        Value::Object(fields) => fields.retain(|key, field| {
            if paths.contains(&key.as_str()) {
                return true;
            }
            let below: Vec<&str> =
                paths.iter().filter_map(|path| path.strip_prefix(key.as_str())?.strip_prefix('.')).collect();
            retain(field, &below);
            !below.is_empty() && (field.is_object() || field.is_array())
        }),
        _ => {}
    }
}

fn forbidden(action: &str, namespace: Option<&str>) -> Error {
    let place =
        namespace.map_or_else(|| "the whole cluster".to_owned(), |name| format!("the namespace `{name}`"));
    Error::new(ErrorKind::Refused, format!("you may not {action} in {place}"))
        .hint("ask an administrator for the role `view` there")
}

/// One run of a container.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerRun {
    namespace: String,
    pod: String,
    container: String,
    /// The run before the current one.
    #[serde(default)]
    previous: bool,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct ContainerLogLine {
    /// RFC 3339. Empty for a message of the kubelet, such as that the log is gone.
    time: String,
    message: String,
}

/// The last lines that the kubelet has, oldest first.
pub async fn container_log(client: &Client, run: &ContainerRun) -> Result<Vec<ContainerLogLine>, Error> {
    let params = LogParams {
        container: Some(run.container.clone()),
        previous: run.previous,
        tail_lines: Some(LOG_LINES),
        limit_bytes: Some(MAX_LOG_BYTES),
        timestamps: true,
        ..LogParams::default()
    };
    let text = match client.within::<Pod>(&run.namespace).logs(&run.pod, &params).await {
        Err(kube::Error::FromUtf8(binary)) => String::from_utf8_lossy(binary.as_bytes()).into_owned(),
        Err(kube::Error::Api(status)) if status.code == 403 => {
            return Err(forbidden("read logs", Some(&run.namespace)));
        }
        other => other?,
    };
    Ok(text.lines().map(log_line).collect())
}

fn log_line(line: &str) -> ContainerLogLine {
    let stamped = line.split_once(' ').filter(|(time, _)| time.parse::<jiff::Timestamp>().is_ok());
    let (time, message) = stamped.unwrap_or(("", line));
    ContainerLogLine { time: time.to_owned(), message: message.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_kind_keeps_a_field_that_can_hold_a_secret() {
        let secret = json!([{ "name": "PASSWORD", "value": "canary" }]);
        let probe = json!({ "httpGet": { "httpHeaders": secret } });
        let container =
            json!({ "image": "shop:1", "env": secret, "args": ["canary"], "livenessProbe": probe });
        let annotations =
            json!({ "traefik": "canary", "kubectl.kubernetes.io/last-applied-configuration": "canary" });
        let pod = json!({ "containers": [container], "initContainers": [container], "volumes": [{ "csi": secret }] });
        let object = json!({
            "metadata": { "name": "shop", "annotations": annotations },
            "spec": { "template": { "spec": pod }, "containers": [container], "csi": secret },
            "data": secret,
        });

        for kind in KINDS {
            let shown = kind.redact(object.clone()).to_string();
            assert!(shown.contains("shop") && !shown.contains("canary"), "{shown}");
        }
        assert_eq!(KINDS[0].redact(object)["spec"], json!({ "containers": [{ "image": "shop:1" }] }));
    }
}
