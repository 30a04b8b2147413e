//! Final errors are reported early and once. Transient errors are retried, and only by the engine.

use castrum_model::names::{ResourceKind, Role};
use castrum_model::os::Architecture;
use castrum_model::resource::INSTANCE_TYPE;
use castrum_planner::plan::Progress;
use castrum_provider::{EnsureRequest, Failure, FailureClass, MachineSpec, Provider as _, ResourceSpec};
use castrum_tests::cloud::{Account, CallKind, Cloud, CloudCluster, Fault};
use castrum_tests::cluster::blob;
use serde_json::{Value, json};

use crate::support::{Command, group, large_type, mutations, single_master, three_roles};

/// The preflight failures for the cluster's machines, after `change` to each.
async fn preflight(cluster: &CloudCluster, change: impl Fn(&mut MachineSpec)) -> Vec<Failure> {
    let mut machines = Vec::new();
    for spec in cluster.desired().resources.values() {
        if let ResourceSpec::Machine(machine) = spec {
            machines.push(MachineSpec::clone(machine));
        }
    }
    machines.iter_mut().for_each(change);
    cluster.cloud.preflight(&machines).await
}

pub async fn preflight_rejects_unknown_type_unknown_zone_and_exceeded_quota(account: &Account) {
    let cluster = account.declare(three_roles()).await;
    assert_eq!(preflight(&cluster, |_| {}).await, []);

    let typo = format!("{}z", large_type(account.cloud));
    let failures = preflight(&cluster, |machine| {
        machine.group_settings = [(INSTANCE_TYPE.to_owned(), json!(typo))].into();
    })
    .await;
    assert!(failures.iter().any(|failure| failure.message.contains(&typo)), "{failures:#?}");

    let failures = preflight(&cluster, |machine| machine.zone = Some("nowhere".to_owned())).await;
    assert!(failures.iter().any(|failure| failure.message.contains("nowhere")), "{failures:#?}");

    // Each machine fits into this quota, but not all three.
    if account.try_ask::<Value>("quota", json!({ "cpus": 4 })).await.is_some() {
        let failures = preflight(&cluster, |_| {}).await;
        assert!(failures.iter().any(|failure| failure.class == FailureClass::Exhausted), "{failures:#?}");
    }
    assert_eq!(mutations(&account.proxy.take_calls()), [""; 0]);
}

pub async fn failed_launch_is_reported_and_not_repeated(account: &Account) {
    let before = account.inventory().await;
    let Some(launch) = account.try_ask::<Value>("fail-launch", json!({ "on": true })).await else { return };
    let cluster = account.declare(single_master()).await;
    let (outcome, failures) = Command::Apply.attempt(&cluster).await;
    assert_eq!(outcome.progress, Some(Progress::Partial));
    let reason = launch["reason"].as_str().unwrap();
    assert!(failures.contains(reason), "the error lacks `{reason}`\n{failures}");
    assert_eq!(account.proxy.take_calls().iter().filter(|call| call.is_launch()).count(), 1, "{failures}");

    account.ask::<Value>("fail-launch", json!({ "on": false })).await;
    Command::Apply.run(&cluster).await;
    Command::Destroy.run(&cluster).await;
    account.inventory().await.assert_eq(&before, "after `destroy`");
}

pub async fn throttled_calls_are_retried_by_the_engine(account: &Account) {
    let before = account.inventory().await;
    let cluster = account.declare(single_master()).await;

    account.proxy.inject(|call| call.is_mutation().then_some(Fault::Throttle));
    let desired = cluster.desired();
    let (path, spec) = desired.resources.iter().find(|(path, _)| path.kind == ResourceKind::Network).unwrap();
    let request = EnsureRequest { path: path.clone(), spec: spec.clone(), user_data: None };
    let failure = cluster.cloud.ensure(&request).await.unwrap_err();
    assert_eq!(failure.class, FailureClass::Throttled, "{failure}");
    if matches!(account.cloud, Cloud::Azure | Cloud::OpenStack) {
        assert_eq!(failure.retry_after_ms, Some(1_000), "the failure should report `Retry-After`");
    }
    let calls = account.proxy.take_calls();
    for call in calls.iter().filter(|call| call.is_mutation()) {
        let attempts = calls.iter().filter(|other| *other == call).count();
        assert_eq!(attempts, 1, "the provider itself repeated `{}`", call.operation);
    }
    account.proxy.stop_injecting();

    // Each throttled call slows the engine down, so the test throttles only a few.
    let mut number = 0;
    account.proxy.inject(move |call| {
        number += usize::from(call.kind != CallKind::Authentication);
        (call.kind != CallKind::Authentication && [3, 30, 45, 60].contains(&number))
            .then_some(Fault::Throttle)
    });
    Command::Apply.run(&cluster).await;
    Command::Destroy.run(&cluster).await;
    assert_eq!(account.proxy.stop_injecting(), 4);
    account.inventory().await.assert_eq(&before, "after `destroy`");
}

pub async fn arm64_group_gets_a_matching_image_and_machine_type(account: &Account) {
    let mut declared = single_master().group("agents", Role::Agent, 1);
    group(&mut declared, "agents").architecture = Architecture::Arm64;
    declared.record.pins.agent_variants.insert(Architecture::Arm64, blob("arm64 agent"));
    let cluster = account.declare(declared).await;
    let images = cluster.project.cluster_record().pins.images.into_values().collect::<Vec<_>>();
    assert!(images.len() == 2 && images[0].id != images[1].id, "{images:?}");
    assert_eq!(preflight(&cluster, |_| {}).await, []);

    // Nova's flavors have no architecture.
    if account.cloud != Cloud::OpenStack {
        let amd64_type = [(INSTANCE_TYPE.to_owned(), json!(large_type(account.cloud)))];
        let failures =
            preflight(&cluster, |machine| machine.group_settings = amd64_type.clone().into()).await;
        assert!(failures.iter().any(|failure| failure.message.contains("cannot run arm64")), "{failures:#?}");
    }
}
