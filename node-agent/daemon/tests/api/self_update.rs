//! The compatibility check that a new agent binary must pass before it takes over.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use castrum_agent::actions::ActionExecutor;
use castrum_agent::paths::Paths;
use castrum_agent::self_update::trial::running_binary_digest;
use castrum_agent::self_update::{SelfUpdateError, check_command, prepare};
use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::Digest;

use crate::world::{Node, TestCluster};

fn action_executor(node: &Node) -> ActionExecutor {
    ActionExecutor {
        paths: Paths::new(node.ctx.identity.root.clone()),
        context: node.ctx.clone(),
        systemd: castrum_agent::host::systemd::Systemd::default(),
    }
}

fn fake_binary(text: &str) -> (Blob, Vec<u8>) {
    let bytes = text.as_bytes().to_vec();
    (Blob { digest: Digest::of(&bytes), size: bytes.len() as u64 }, bytes)
}

#[tokio::test]
async fn new_agent_is_downloaded_and_runs_its_compatibility_check() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let node = world.agent(7).await;
    let executor = action_executor(&node);
    let signed = world.manifest(&node.name, 1, None);
    let fit = "#!/bin/sh\ntest \"$1$3\" = --rootcheck && test -d \"$2\" && test -s \"$4\"\n";
    let (blob, bytes) = fake_binary(fit);
    let error = prepare(&executor, &signed, &blob).await.unwrap_err();
    assert!(matches!(error, SelfUpdateError::Fetch(_)) && !error.is_final(), "{error:?}");
    master.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    prepare(&executor, &signed, &blob).await.unwrap();
    let next = executor.paths.next_binary();
    assert_eq!(fs::read(&next).unwrap(), bytes);
    assert_eq!(fs::metadata(&next).unwrap().permissions().mode() & 0o777, 0o755);
    assert_eq!(
        serde_json::from_slice::<SignedManifest>(&fs::read(executor.paths.offered_manifest()).unwrap())
            .unwrap(),
        signed
    );
    assert!(!executor.paths.trial().exists(), "only the main loop starts the trial boot");

    for (text, reason) in [
        ("#!/bin/sh\necho no such >&2; echo luck >&2; exit 1\n", "no such luck"),
        ("\u{7f}no program", ""),
        ("#!/bin/sh\necho a panic >&2; kill -ABRT $$\n", "a panic"),
    ] {
        let (blob, bytes) = fake_binary(text);
        node.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
        let error = prepare(&executor, &signed, &blob).await.unwrap_err();
        assert!(error.is_final() && error.to_string().contains(reason), "{error:?}");
    }
    let (blob, bytes) = fake_binary("#!/bin/sh\nkill -9 $$\n");
    node.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    let error = prepare(&executor, &signed, &blob).await.unwrap_err();
    assert!(!error.is_final() && error.is_unresponsive(), "an OOM kill may be temporary: {error:?}");
}

#[tokio::test]
async fn compatibility_check_requires_a_matching_and_fully_understood_manifest() {
    let mut world = TestCluster::new(1);
    let (identity, _) = world.enrolled("agents-7", castrum_model::names::Role::Agent, 7);
    let root = identity.root.clone();
    let offered = root.join("offered.json");
    let path = offered.to_str().unwrap();
    let check = |signed: &SignedManifest| {
        fs::write(&offered, serde_json::to_vec(signed).unwrap()).unwrap();
        check_command(&root, path).map_err(|error| castrum_agent::error::chain(&error))
    };
    let other = check(&world.manifest("agents-7", 1, None)).unwrap_err();
    assert!(other.contains("for the agent"), "{other}");
    world.agent = running_binary_digest().unwrap();
    let signed = world.manifest("agents-7", 1, None);
    check(&signed).unwrap();
    let other = check(&world.manifest("agents-8", 1, None)).unwrap_err();
    assert!(other.contains("is for agents-8"), "{other}");
    let manifest = signed.manifest.replacen('{', "{\"tides\":1,", 1);
    let later = check(&world.sign_again(SignedManifest { manifest, ..signed.clone() })).unwrap_err();
    assert!(later.contains("tides"), "{later}");
    fs::write(root.join("var/lib/castrum/state.json"), "{}").unwrap();
    let torn = check(&signed).unwrap_err();
    assert!(torn.contains("state file"), "{torn}");
    fs::remove_file(root.join("var/lib/castrum/pki/node.crt")).unwrap();
    assert_eq!(check(&signed).unwrap_err(), "this node has not joined");
}
