//! Secrets must not appear in logs, errors, provider responses, tags or arguments.

use castrum_model::names::ResourceKind;
use castrum_provider::{EnsureRequest, Provider as _, UserData};
use castrum_tests::moto::{Emulator, MotoCluster, provider, settings, write_wrapper};
use serde_json::json;

use crate::support::minimal;

const USER_DATA_SECRET: &str = "canary-in-user-data-9d1f";
const ACCESS_KEY_SECRET: &str = "canary/in+secret/key+4b7a";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aws_provider_does_not_leak_secrets() {
    let harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let more = [
        ("AWS_SECRET_ACCESS_KEY", ACCESS_KEY_SECRET),
        ("CASTRUM_TEST_LOG", log.to_str().unwrap()),
        ("CASTRUM_LOG", "trace"),
        ("RUST_LOG", "trace"),
    ];
    let program = write_wrapper(&harness.emulator, dir.path(), &more);
    let cloud = provider(&program, &harness.cluster.record.pins.cluster_id, &settings()).await.unwrap();
    let mut outputs = Vec::new();
    // Makes some calls fail, so that error messages are checked too.
    harness
        .emulator
        .faults(json!([{ "action": "*", "chance": 8, "code": "InternalError", "status": 500 }]))
        .await;
    let mut resources: Vec<_> =
        harness.desired().resources.iter().map(|(path, spec)| (path.clone(), spec.clone())).collect();
    // Kinds are declared in dependency order.
    resources.sort_by_key(|(path, _)| path.kind);
    for (path, spec) in resources {
        let text = format!("#cloud-config\ntoken: {USER_DATA_SECRET}\n");
        let user_data = (path.kind == ResourceKind::Machine).then(|| UserData::new(text));
        let request = EnsureRequest { path, spec, user_data };
        for _ in 0..200 {
            let answer = cloud.ensure(&request).await;
            outputs.push(format!("{answer:?}"));
            if answer.is_ok() {
                break;
            }
        }
    }
    harness.emulator.clear_faults().await;
    outputs.push(format!("{:?}", cloud.observe().await));
    outputs.push(format!("{:?}", cloud.preflight(&[]).await));
    outputs.push(harness.emulator.account().await);
    outputs.push(std::fs::read_to_string(&log).unwrap());
    assert!(
        outputs.iter().any(|text| text.contains("machine/agents-1")),
        "machines should have been created"
    );
    assert!(
        outputs.iter().any(|text| text.starts_with("Err")),
        "some calls should have failed, so that error messages are checked"
    );
    assert!(!cloud.leaked_user_data());
    for secret in [USER_DATA_SECRET, ACCESS_KEY_SECRET] {
        let leaks: Vec<_> = outputs.iter().filter(|text| text.contains(secret)).collect();
        assert!(leaks.is_empty(), "{secret}: {leaks:#?}");
    }
}
