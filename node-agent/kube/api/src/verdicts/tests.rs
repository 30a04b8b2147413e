use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::faults::SERVICE_LABEL;
use crate::keys::HEALTH_ANNOTATION;
use crate::{https, ingress};

fn at(minute: i64) -> String {
    // A midnight in UTC.
    Timestamp::from_second(86_400 * 20_000 + 60 * minute).unwrap().to_string()
}

/// An object of the namespace `shop`, which was created at minute 0 unless `fields` say otherwise.
fn object<K: Judged + DeserializeOwned>(name: &str, mut fields: Value) -> Option<Summary> {
    let metadata = &mut fields["metadata"];
    metadata["name"] = name.into();
    for (key, default) in [("namespace", "shop".to_owned()), ("creationTimestamp", at(0))] {
        if metadata[key].is_null() {
            metadata[key] = default.into();
        }
    }
    summarize::<K>(&serde_json::from_value(fields).unwrap())
}

/// The verdicts at `minute`, as one text.
fn judged_without(unread: &[&str], objects: &[Option<Summary>], minute: i64) -> String {
    let summaries: Vec<_> = objects.iter().flatten().cloned().collect();
    let unread = unread.iter().map(|kind| (*kind).to_owned()).collect();

    let verdicts = judge(&summaries, &unread, at(minute).parse().unwrap());
    let texts = verdicts.values().map(|verdict| {
        format!("{}: {}", if verdict.is_pending { "pending" } else { "failed" }, verdict.message)
    });
    texts.collect::<Vec<_>>().join("\n")
}

fn judged(objects: &[Option<Summary>], minute: i64) -> String {
    judged_without(&[], objects, minute)
}

fn cron_job(schedule: &str, policy: &str, status: &Value) -> Option<Summary> {
    let spec = json!({ "schedule": schedule, "concurrencyPolicy": policy });
    object::<CronJob>("report", json!({ "spec": spec, "status": status }))
}

fn running_since(minute: i64) -> Value {
    json!({ "lastScheduleTime": at(minute), "active": [{}] })
}

fn run(minute: i64, status: &Value) -> Option<Summary> {
    let owners = json!([{ "kind": "CronJob", "name": "report" }]);
    let metadata = json!({ "creationTimestamp": at(minute), "ownerReferences": owners });
    object::<Job>(&format!("report-{minute}"), json!({ "metadata": metadata, "status": status }))
}

fn ended(condition: &str) -> Value {
    json!({ "conditions": [{ "type": condition, "status": "True", "reason": "BackoffLimitExceeded" }] })
}

fn pod_of_first_run(state: &Value) -> Option<Summary> {
    let metadata = json!({ "ownerReferences": [{ "kind": "Job", "name": "report-1" }] });
    object::<Pod>(
        "pod",
        json!({ "metadata": metadata, "status": { "containerStatuses": [{ "state": state }] } }),
    )
}

#[test]
fn scheduled_job_is_pending_until_its_first_run_and_ignored_while_suspended() {
    let nightly = [cron_job("0 3 * * *", "Forbid", &json!({}))];
    assert_eq!(judged(&nightly, 60), "pending: its first run is not due yet");
    assert_eq!(
        judged(&nightly, 27 * 60),
        "failed: it has never succeeded, and no Job is created for its runs"
    );

    let suspended =
        object::<CronJob>("report", json!({ "spec": { "schedule": "* * * * *", "suspend": true } }));
    assert_eq!(judged(&[suspended, run(1, &ended("Failed"))], 600), "");
}

#[test]
fn failed_run_counts_during_the_next_one_and_until_one_succeeds() {
    let mut objects = vec![
        cron_job("* * * * *", "Forbid", &running_since(2)),
        run(1, &ended("Failed")),
        pod_of_first_run(&json!({ "terminated": { "exitCode": 5 } })),
        run(2, &json!({ "ready": 1 })),
    ];
    assert_eq!(
        judged(&objects, 2),
        "failed: it has never succeeded, and its last run report-1 failed: BackoffLimitExceeded, with exit code 5"
    );
    assert_eq!(judged_without(&["Job"], &objects, 2), "");

    objects[3] = run(2, &ended("Complete"));
    assert_eq!(judged(&objects, 2), "");
    objects.push(run(3, &ended("Failed")));
    assert_eq!(judged(&objects, 3), "failed: its last run report-3 failed: BackoffLimitExceeded");
}

#[test]
fn run_that_cannot_start_is_a_fault() {
    let waiting = |reason: &str| {
        let pod = pod_of_first_run(&json!({ "waiting": { "reason": reason } }));
        [cron_job("1 0 * * *", "Forbid", &running_since(1)), run(1, &json!({})), pod]
    };
    assert!(judged(&waiting("ImagePullBackOff"), 1).ends_with("its run report-1 is stuck: ImagePullBackOff"));
    assert_eq!(judged(&waiting("ContainerCreating"), 2), "pending: its first run has begun");
    assert!(judged(&waiting("ContainerCreating"), 6).ends_with("its run report-1 does not start"));
}

#[test]
fn long_run_is_a_fault_only_if_it_keeps_the_next_one_waiting() {
    for (schedule, policy, minute, is_fault) in [
        ("* * * * *", "Forbid", 3, false),
        ("* * * * *", "Forbid", 5, true),
        ("* * * * *", "Allow", 600, false),
        // In the zone UTC+2, this run has begun at its time.
        ("1 2 * * *", "Forbid", 23 * 60, false),
        ("1 2 * * *", "Forbid", 24 * 60 + 4, true),
    ] {
        let objects = [cron_job(schedule, policy, &running_since(1)), run(1, &json!({ "ready": 1 }))];
        assert_eq!(
            judged(&objects, minute).ends_with("blocks the next one"),
            is_fault,
            "{schedule} {minute}"
        );
    }
}

#[test]
fn unsuccessful_run_counts_without_its_job() {
    let replacing =
        |minute| [cron_job("* * * * *", "Replace", &running_since(minute)), run(minute, &json!({}))];
    assert_eq!(judged(&replacing(1), 1), "pending: its first run has begun");
    assert!(judged(&replacing(2), 2).ends_with("each run is replaced before it ends"));

    let idle = |success| {
        [cron_job(
            "* * * * *",
            "Forbid",
            &json!({ "lastScheduleTime": at(2), "lastSuccessfulTime": at(success) }),
        )]
    };
    assert_eq!(judged(&idle(2), 2), "");
    assert_eq!(judged(&idle(1), 2), "failed: the Job of its last run is gone without having succeeded");
}

fn web_ingress(class: &str, port: u16, has_address: bool) -> Option<Summary> {
    let paths = json!([{ "backend": { "service": { "name": "web", "port": { "number": port } } } }]);
    let spec =
        json!({ "ingressClassName": class, "rules": [{ "host": "shop.test", "http": { "paths": paths } }] });
    let addresses = if has_address { json!([{ "ip": "192.0.2.1" }]) } else { json!([]) };
    object::<Ingress>("web", json!({ "spec": spec, "status": { "loadBalancer": { "ingress": addresses } } }))
}

fn web_service() -> Option<Summary> {
    let spec = json!({ "selector": { "app": "web" }, "ports": [{ "name": "http", "port": 80 }] });
    object::<Service>("web", json!({ "spec": spec }))
}

fn web_endpoints(port: &str) -> Option<Summary> {
    let metadata = json!({ "labels": { SERVICE_LABEL: "web" } });
    object::<EndpointSlice>(
        "web-1",
        json!({ "metadata": metadata, "endpoints": [{}], "ports": [{ "name": port }] }),
    )
}

#[test]
fn route_needs_a_ready_pod_behind_its_port_unless_the_workload_is_stopped() {
    let template = json!({ "metadata": { "labels": { "app": "web" } } });
    let stopped = object::<Deployment>("web", json!({ "spec": { "replicas": 0, "template": template } }));
    for (port, service, other, expected) in [
        (80, web_service(), web_endpoints("http"), ""),
        (80, web_service(), stopped, ""),
        (80, None, None, "failed: its Service web does not exist"),
        (81, web_service(), web_endpoints("http"), "failed: its Service web has no port 81"),
        (80, web_service(), None, "failed: its Service web has no ready pod"),
        (
            80,
            web_service(),
            web_endpoints("other"),
            "failed: its Service web has no pod with the `targetPort` of its port 80",
        ),
    ] {
        assert_eq!(judged(&[web_ingress("traefik", port, true), service, other], 0), expected);
    }
}

#[test]
fn route_needs_a_controller() {
    let with_class = |class: &str, unread: &[&str]| {
        let kong = object::<IngressClass>("kong", json!({ "metadata": { "namespace": "" } }));
        judged_without(
            unread,
            &[web_ingress(class, 80, false), web_service(), web_endpoints("http"), kong],
            0,
        )
    };
    assert_eq!(with_class("nginx", &[]), "failed: no controller serves its class nginx");
    assert_eq!(with_class("nginx", &["IngressClass"]), "");
    assert_eq!(with_class("kong", &[]), "");
    assert!(with_class("traefik", &[]).starts_with("failed: no ingress node serves it"));

    assert_eq!(judged(&[object::<HttpRoute>("web", json!({}))], 0), "failed: no Gateway has accepted it");
}

#[test]
fn problems_that_the_ingress_records_reach_their_route() {
    let with_record = |name: &str, data: Value, minute| {
        let record =
            object::<ConfigMap>(name, json!({ "metadata": { "namespace": SYSTEM_NAMESPACE }, "data": data }));
        judged(&[web_ingress("traefik", 80, true), web_service(), web_endpoints("http"), record], minute)
    };
    for (namespace, is_pending, expected) in
        [("shop", true, "pending: why"), ("shop", false, "failed: why"), ("other", false, "")]
    {
        let problem = json!({ "namespace": namespace, "host": "shop.test", "message": "why", "isExpiring": false, "isPending": is_pending });
        assert_eq!(
            with_record(https::CONFIG_MAP, json!({ https::PROBLEMS_KEY: json!([problem]).to_string() }), 0),
            expected
        );
    }

    for (key, minute, expected) in [
        ("Ingress/web", 0, "failed: why"),
        ("Warning/web", 0, "failed: why"),
        ("Certificate/Ingress/web", 0, "pending: why"),
        ("Certificate/Ingress/web", 5, "failed: why"),
    ] {
        let data = json!({ "shop": json!({ key: "why" }).to_string() });
        assert_eq!(with_record(ingress::PROBLEMS_NAME, data, minute), expected);
    }
}

#[test]
fn load_balancer_and_autoscaler_get_time_to_start() {
    let balancer = [object::<Service>("mqtt", json!({ "spec": { "type": "LoadBalancer" } }))];
    assert_eq!(judged(&balancer, 4), "pending: its load balancer has no address");
    assert_eq!(judged(&balancer, 5), "failed: its load balancer has no address");

    let autoscaler = |reason: &str| {
        let condition = json!({ "type": "ScalingActive", "status": "False", "reason": reason, "message": "why", "lastTransitionTime": at(10) });
        [object::<HorizontalPodAutoscaler>("web", json!({ "status": { "conditions": [condition] } }))]
    };
    assert_eq!(judged(&autoscaler("FailedGetResourceMetric"), 11), "pending: it cannot scale: why");
    assert_eq!(judged(&autoscaler("FailedGetResourceMetric"), 15), "failed: it cannot scale: why");
    assert_eq!(judged(&autoscaler("ScalingDisabled"), 15), "");
}

#[test]
fn claim_may_wait_only_for_its_first_pod() {
    let with_class = |class: &str| {
        let late = json!({ "metadata": { "namespace": "" }, "volumeBindingMode": "WaitForFirstConsumer" });
        let claim = json!({ "spec": { "storageClassName": class }, "status": { "phase": "Pending" } });
        judged(&[object::<StorageClass>("local", late), object::<PersistentVolumeClaim>("data", claim)], 60)
    };
    assert_eq!(with_class("local"), "");
    assert_eq!(with_class("typo"), "failed: it is Pending, and has no volume");
}

#[test]
fn daemon_set_needs_a_node_unless_it_is_for_another_system_or_exempt() {
    let selecting = |system: &str, check: &str| {
        let spec = json!({ "template": { "spec": { "nodeSelector": { "kubernetes.io/os": system } } } });
        let metadata = json!({ "annotations": { HEALTH_ANNOTATION: check } });
        let set = json!({ "metadata": metadata, "spec": spec, "status": { "observedGeneration": 1 } });
        judged(&[object::<DaemonSet>("agent", set)], 0)
    };
    assert_eq!(selecting("linux", "true"), "failed: its selector and tolerations match no node");
    assert_eq!(selecting("linux", "false"), "");
    assert_eq!(selecting("windows", "true"), "");
}

#[test]
fn on_delete_set_needs_ready_pods_but_no_current_ones() {
    let with_ready = |count: u8| {
        let set = json!({ "spec": { "updateStrategy": { "type": "OnDelete" } }, "status": { "readyReplicas": count } });
        judged(&[object::<StatefulSet>("vault", set)], 0)
    };
    assert_eq!(with_ready(0), "failed: it has 0 of 1 pods");
    assert_eq!(with_ready(1), "");
}
