//! Tests that invalid join tokens, manifests, blobs and SSH host keys are rejected.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::boot::BootConfig;
use castrum_model::manifest::{Manifest, SignedManifest};
use castrum_model::names::ComponentName;
use castrum_provider::Publication;
use castrum_state::keyring::trust::unix_seconds;

use super::unauthorized_node::RogueNode;
use super::{APPLY, DESTROY, concurrent_apply};
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, SMALL, TestCluster, block_on, ok_if, poll_fast_until, poll_until,
    run_scenarios, scenario, shell,
};

const NODE: &str = "agents-1";
const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn invalid_tokens_manifests_blobs_and_host_keys_are_rejected() {
    let world = TestCluster::new("trust", SMALL, "");

    run_scenarios(
        "trust",
        &world,
        &[
            scenario("concurrent applies", &concurrent_apply::applies_in_one_directory_create_one_cluster),
            APPLY,
            scenario("wrong and spent tokens", &wrong_and_spent_tokens_are_refused),
            scenario("manifests", &manifests_that_are_old_or_forged_are_refused),
            scenario("corrupt blob", &a_corrupted_blob_is_not_unpacked),
            scenario("host key", &changed_host_key_is_refused),
            // The token for a new machine revokes the node's key, which the masters never accept again.
            scenario("expired token", &an_expired_token_is_refused),
            DESTROY,
        ],
    );
}

/// Does not use SSH, because a scenario replaces the node's host key.
fn boot_config(world: &TestCluster) -> BootConfig {
    serde_json::from_str(&world.exec(NODE, "cat /var/lib/castrum/boot.json")).expect("a boot config")
}

fn wrong_and_spent_tokens_are_refused(world: &TestCluster) {
    let boot = boot_config(world);
    let wrong = RogueNode::new(world, "wrong", &boot, &"5a".repeat(32)).request_join();
    let apply = || drop(world.apply_ok());
    let reason = wrong.await_refusal(apply);
    assert!(reason.contains("proof"), "{reason}");

    let token = world.trust().token(&boot.node).expect("the token that the node joined with");
    let spent = RogueNode::new(world, "spent", &boot, &token.expose()).request_join();
    let reason = spent.await_refusal(apply);
    assert!(reason.contains("key"), "{reason}");
}

/// Uses a copy of the project directory, so that the cluster's keyring does not change.
fn an_expired_token_is_refused(world: &TestCluster) {
    let mut boot = boot_config(world);
    let copy = world.dir().join("copy");
    fs::create_dir(&copy).expect("a directory");
    crate::world::write_example(&copy);
    shell(r#"cd "$1" && cp -a cluster.yaml castrum.lock .castrum "$2""#, &[world.dir(), &copy]);
    let now = unix_seconds();
    (boot.incarnation, boot.expires) = (boot.incarnation + 1, now + 1);
    let keyring = world.keyring_in(&copy);
    let offered =
        keyring.update(|keyring| keyring.offer_token(&boot.node, boot.incarnation, boot.expires, now));
    let rogue = RogueNode::new(world, "expired", &boot, &offered.expect("a token").expose());
    poll_fast_until(TIMEOUT, "the token to expire", || ok_if(unix_seconds() > boot.expires));

    let pending_join = rogue.request_join();
    let reason = pending_join.await_refusal(|| {
        let mut command = world.castrum_in(&copy);
        command.args(["apply", "--yes"]);
        let ran = RunningProcess::start(command, world.dir()).wait(APPLY_TIMEOUT);
        assert_eq!(ran.code, 0, "{}", ran.tail());
    });
    assert!(reason.contains("expired"), "{reason}");
}

fn manifests_that_are_old_or_forged_are_refused(world: &TestCluster) {
    let published_manifest =
        world.ssh("masters-1", &format!("sudo sh -c 'cat /var/lib/castrum/manifests/{NODE}*'"));
    let published_manifest: SignedManifest =
        serde_json::from_str(&published_manifest).expect("a signed manifest");
    let manifest: Manifest = serde_json::from_str(&published_manifest.manifest).expect("a manifest");
    let sign = |change: &dyn Fn(&mut Manifest)| {
        let mut manifest = manifest.clone();
        change(&mut manifest);
        let manifest = manifest.with_digest();
        let content = manifest.content.clone();
        let publication = Publication { manifest: Arc::new(manifest), content };
        world.trust().sign(&[publication]).expect("signed").remove(0)
    };
    let older = sign(&|manifest| manifest.generation -= 1);
    let other = sign(&|manifest| drop(manifest.components.pop()));
    let mut forged = sign(&|manifest| manifest.generation += 1);
    let mut signature = STANDARD.decode(&forged.signature).expect("base64");
    signature[7] ^= 1;
    forged.signature = STANDARD.encode(signature);
    let foreign = sign(&|manifest| {
        manifest.generation += 1;
        manifest.cluster = "0123456789ab".parse().expect("a valid id");
    });
    let master = world.master("masters-1");
    for (kind, signed) in [("older", older), ("other", other), ("forged", forged), ("foreign", foreign)] {
        let answer = block_on(master.publish(&[signed])).expect("an answer");
        let reason = answer.refused.get(&manifest.node);
        assert!(reason.is_some_and(|reason| !reason.is_empty()), "the {kind} manifest was accepted");
    }
    let answer = block_on(master.publish(std::slice::from_ref(&published_manifest))).expect("an answer");
    assert!(answer.refused.is_empty(), "republishing the current manifest was refused: {:?}", answer.refused);
    let published = &world.watch()[0].published[&manifest.node];
    assert_eq!(published.generation, published_manifest.generation);
}

fn a_corrupted_blob_is_not_unpacked(world: &TestCluster) {
    let lock = castrum_state::store::Project::for_blueprint(&world.blueprint())
        .read_record()
        .expect("a lock file")
        .expect("the lock file exists");
    let component: ComponentName = "web".parse().expect("a valid name");
    let bundle = lock.pins.components[&component].bundle.as_ref().expect("a bundle").digest.clone();
    let blob = format!("/var/lib/castrum/artifacts/{bundle}");
    for node in ["masters-1", "public-1"] {
        world.toggle_blob_corruption(node, &bundle);
    }
    let store = format!("/opt/castrum/store/{component}-{}", &bundle.as_str()[..12]);
    let forget = format!(
        "sudo systemctl stop castrum-agent && sudo test -d {store} && sudo rm -rf {store} {blob} && sudo systemctl start castrum-agent"
    );
    world.ssh(NODE, &forget);

    // The second report shows that the agent has finished with the first corrupt copy.
    let mismatch = format!("expected {}", bundle.short());
    poll_until(TIMEOUT, "the agent to refuse the blob", || {
        let log = world.exec(NODE, "journalctl --no-pager --output=cat --unit=castrum-agent");
        if log.matches(&mismatch).count() >= 2 { Ok(()) } else { Err(log) }
    });
    world.ssh(NODE, &format!("sudo test ! -e {store} && sudo test ! -e {blob}"));

    for node in ["masters-1", "public-1"] {
        world.toggle_blob_corruption(node, &bundle);
    }
    poll_until(TIMEOUT, "the repaired blob to be unpacked", || {
        ok_if(world.try_ssh(NODE, &format!("sudo test -d {store}")).code == 0)
    });
    world.await_healthy(TIMEOUT, &[NODE], |_| true);
}

/// SSH logins to the node fail afterwards.
fn changed_host_key_is_refused(world: &TestCluster) {
    world.ssh(
        NODE,
        "sudo sh -c 'rm /etc/ssh/ssh_host_*; ssh-keygen -q -t ed25519 -N \"\" -f /etc/ssh/ssh_host_ed25519_key; systemctl restart ssh'",
    );
    let ran = world.try_ssh(NODE, "true");
    assert_ne!(ran.code, 0, "the login succeeded despite a changed host key");
    assert!(ran.stderr.contains("host key"), "{}", ran.tail());
}
