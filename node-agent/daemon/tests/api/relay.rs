//! Relaying manifests to nodes and statuses to the CLI, without delay and despite master failures.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_agent::api::{Context, Limits};
use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::{Digest, Role};
use castrum_model::trust::{node_dns, role_dns};

use crate::world::{FakePeerService, Node, TestCluster, TestRequest, send, wait_until, with_deadline};

async fn wait_for_generation(node: &mut Node, expected: u64) {
    let holds = |current: &Option<castrum_model::manifest::SignedManifest>| {
        current.as_ref().is_some_and(|signed| signed.generation == expected)
    };
    with_deadline("a manifest", node.manifest.wait_for(holds)).await.unwrap();
}

/// The limit for the median delay. Without a wake-up, a change would wait for the next heartbeat (5 s) or the
/// end of a long poll.
const WAKE_UP: Duration = Duration::from_secs(2);

async fn wait_for_status(world: &TestCluster, masters: &[&Node], node: &str, matches: impl Fn(u64) -> bool) {
    with_deadline("a status", async {
        loop {
            for master in masters {
                let changes = world.watch(master, 0).await;
                if changes
                    .statuses
                    .iter()
                    .any(|one| one.status.node.as_str() == node && matches(one.status.sequence))
                {
                    return;
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_published_manifest_wakes_the_node_at_once() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let mut node = world.agent(7).await;
    let mut took = Vec::new();
    for number in 1..=20 {
        // Give the node time to start its long poll.
        tokio::time::sleep(Duration::from_millis(30)).await;
        let signed = world.manifest(&node.name, number, None);
        let begun = Instant::now();
        assert!(world.publish(&master, &[signed]).await.is_empty());
        wait_for_generation(&mut node, number).await;
        took.push(begun.elapsed());
    }
    took.sort();
    println!("publish to arrival (with a new TLS connection): median {:?}, longest {:?}", took[10], took[19]);
    assert!(took[10] < WAKE_UP, "{took:?}");
}

#[tokio::test]
async fn status_change_wakes_the_cli_immediately() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let node = world.agent(7).await;
    wait_for_status(&world, &[&master], &node.name, |_| true).await;
    let mut after = world.watch(&master, 0).await.cursor;
    let mut took = Vec::new();
    for number in 1..=10_u64 {
        tokio::time::sleep(Duration::from_millis(80)).await;
        let begun = Instant::now();
        let (changes, ()) = tokio::join!(
            async {
                loop {
                    let changes = world.watch(&master, after).await;
                    after = changes.cursor;
                    if let Some(one) =
                        changes.statuses.into_iter().find(|one| one.status.generation == number)
                    {
                        return one;
                    }
                }
            },
            async {
                tokio::time::sleep(Duration::from_millis(20)).await;
                node.update_status(|status| status.generation = number);
            }
        );
        took.push(begun.elapsed().saturating_sub(Duration::from_millis(20)));
        assert!(changes.age_ms < 4000);
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("later");
        let reported = Duration::from_millis(changes.status.at.0);
        assert!(
            since.saturating_sub(reported) < Duration::from_secs(4),
            "the status was just reported, but its timestamp is {reported:?}"
        );
    }
    took.sort();
    println!("status to installer: median {:?}, longest {:?}", took[5], took[9]);
    assert!(took[5] < WAKE_UP, "{took:?}");
}

#[tokio::test]
async fn node_fails_over_when_its_master_dies() {
    let world = TestCluster::new(3);
    let mut masters = vec![world.master(1).await, world.master(2).await, world.master(3).await];
    let mut node = world.agent(7).await;
    wait_for_status(&world, &masters.iter().collect::<Vec<_>>(), &node.name, |_| true).await;
    let mut home = None;
    for (index, master) in masters.iter().enumerate() {
        let changes = world.watch(master, 0).await;
        if changes.statuses.iter().any(|one| one.status.node.as_str() == node.name) {
            home = Some(index);
        }
    }
    masters.remove(home.expect("a master has received the node's status")).kill().await;
    let begun = Instant::now();
    node.update_status(|status| status.problem = Some("lonely".to_owned()));
    let left: Vec<&Node> = masters.iter().collect();
    wait_for_status(&world, &left, &node.name, |sequence| sequence == 2).await;
    println!("status past a dead master: {:?}", begun.elapsed());
    let signed = world.manifest(&node.name, 1, None);
    for master in &masters {
        assert!(world.publish(master, std::slice::from_ref(&signed)).await.is_empty());
    }
    wait_for_generation(&mut node, 1).await;
    println!("manifest past a dead master: {:?}", begun.elapsed());
    assert!(begun.elapsed() < Duration::from_secs(14), "the node waited for its 15 s scan of the masters");
}

#[tokio::test]
async fn heartbeat_fails_over_to_the_only_live_master() {
    let world = TestCluster::new(3);
    // In each iteration, only one of the three masters is running.
    for number in [1, 2, 3] {
        let master = world.master(number).await;
        let (identity, tls) = world.enrolled("agents-7", Role::Agent, 7);
        let name = identity.node.to_string();
        let (_status, reported) = tokio::sync::watch::channel(world.status(&name, 1, &[]));
        let ctx =
            Context::new(identity, tls, Arc::new(FakePeerService::default()), reported, Limits::default())
                .unwrap();
        let reporting = tokio::spawn(castrum_agent::api::report(ctx));
        wait_for_status(&world, &[&master], &name, |_| true).await;
        reporting.abort();
        master.kill().await;
    }
}

#[tokio::test]
async fn node_fails_over_from_a_frozen_master() {
    let world = TestCluster::new(2);
    // Like a stopped process, this socket accepts connections but never responds.
    let frozen = tokio::net::TcpListener::bind((world.address(1), world.port)).await.unwrap();
    let second = world.master(2).await;
    let mut node = world.agent(7).await;
    wait_for_status(&world, &[&second], &node.name, |_| true).await;
    assert!(world.publish(&second, &[world.manifest(&node.name, 1, None)]).await.is_empty());
    wait_for_generation(&mut node, 1).await;
    drop(frozen);
}

#[tokio::test]
async fn master_gets_its_manifest_from_its_own_relay_or_else_from_another_master() {
    let world = TestCluster::new(2);
    let mut first = world.master(1).await;
    let own = world.manifest("masters-1", 1, None);
    assert!(world.publish(&first, std::slice::from_ref(&own)).await.is_empty());
    wait_for_generation(&mut first, 1).await;
    wait_for_status(&world, &[&first], "masters-1", |_| true).await;
    // The second master fetches the manifest that it missed while it was down from the first master.
    assert!(world.publish(&first, &[world.manifest("masters-2", 3, None)]).await.is_empty());
    let mut second = world.master(2).await;
    wait_for_generation(&mut second, 3).await;
    assert!(world.watch(&second, 0).await.published.contains_key("masters-2"));
}

#[tokio::test]
async fn manifests_survive_a_restart_unless_corrupt() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let a = world.manifest("agents-7", 4, None);
    let b = world.manifest("agents-8", 2, None);
    assert!(world.publish(&master, &[a, b]).await.is_empty());
    let before = world.watch(&master, 0).await.cursor;
    let identity = master.ctx.identity.clone();
    let tls = master.tls.clone();
    let address = master.address;
    master.kill().await;
    let damaged = identity.root.join("var/lib/castrum/manifests/agents-8.json");
    let text = std::fs::read_to_string(&damaged).unwrap().replace("test", "best");
    std::fs::write(&damaged, text).unwrap();
    let master = Node::start(identity, tls, address.ip(), Limits::default()).await;
    let changes = world.watch(&master, before).await;
    assert!(changes.cursor > before, "a cursor from before the restart lists all changes");
    let current: Vec<&str> = changes.published.keys().map(castrum_model::names::NodeName::as_str).collect();
    assert_eq!(current, ["agents-7"]);
    let ahead = world.watch(&master, changes.cursor + 1_000_000_000).await;
    assert_eq!(ahead.published, changes.published, "a cursor from the future lists all changes");
    let older = world.publish(&master, &[world.manifest("agents-7", 3, None)]).await;
    assert_eq!(older.len(), 1, "{older:?}");
}

#[tokio::test]
async fn forged_generation_from_a_master_does_not_block_updates() {
    let world = TestCluster::new(2);
    let first = world.master(1).await;
    let second = world.master(2).await;
    let mut lie = world.manifest("agents-7", 1, None);
    lie.generation = u64::MAX;
    assert_eq!(world.publish(&first, std::slice::from_ref(&lie)).await.len(), 1);
    // Write the forged manifest directly to disk, bypassing the relay's checks.
    for master in [&first, &second] {
        assert!(world.publish(master, &[world.manifest("agents-7", 1, None)]).await.is_empty());
    }
    let path = first.ctx.identity.root.join("var/lib/castrum/manifests/agents-7.json");
    std::fs::write(path, serde_json::to_vec(&lie).unwrap()).unwrap();
    let mut node = world.agent(7).await;
    wait_for_generation(&mut node, 1).await;
}

#[tokio::test]
async fn master_uses_its_manifest_despite_a_storage_failure_and_relays_it_later() {
    let world = TestCluster::new(2);
    let first = world.master(1).await;
    assert!(world.publish(&first, &[world.manifest("masters-2", 1, None)]).await.is_empty());
    // A directory at the temporary path makes the write fail.
    let draft = world.dir.path().join("masters-2-1/var/lib/castrum/manifests/.castrum-masters-2.json");
    std::fs::create_dir_all(&draft).unwrap();
    let mut second = world.master(2).await;
    wait_for_generation(&mut second, 1).await;
    assert!(world.watch(&second, 0).await.published.is_empty());
    std::fs::remove_dir(&draft).unwrap();
    with_deadline("it is relayed", async {
        while world.watch(&second, 0).await.published.is_empty() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn master_keeps_blobs_that_its_manifests_reference() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let digest = Digest::of(b"bundle");
    let others = Digest::of(b"other");
    let mut old = Vec::new();
    for (name, bytes) in [(&digest, b"bundle".as_slice()), (&others, b"other"), (&world.agent, b"the agent")]
    {
        old.push(master.ctx.artifact_store.put(name, &mut &bytes[..]).unwrap());
    }
    let blob = castrum_model::manifest::Blob { digest: digest.clone(), size: 6 };
    assert!(world.publish(&master, &[world.manifest("agents-7", 1, Some(blob))]).await.is_empty());
    let hours_ago = std::time::SystemTime::now() - Duration::from_hours(5);
    for path in old {
        std::fs::File::options().write(true).open(path).unwrap().set_modified(hours_ago).unwrap();
    }
    master.ctx.collect_garbage(&std::collections::BTreeSet::new()).unwrap();
    wait_until("collected", || !master.ctx.artifact_store.has(&others)).await;
    assert!(master.ctx.artifact_store.has(&digest) && master.ctx.artifact_store.has(&world.agent));
}

#[tokio::test]
async fn every_master_gets_the_bundles_of_the_agents() {
    let world = TestCluster::new(2);
    let first = world.master(1).await;
    let second = world.master(2).await;
    let blob = Blob { digest: Digest::of(b"bundle"), size: 6 };
    first.ctx.artifact_store.put(&blob.digest, &mut &b"bundle"[..]).unwrap();
    assert!(world.publish(&second, &[world.manifest("agents-7", 1, Some(blob.clone()))]).await.is_empty());

    second.ctx.replicate_software().await;
    assert!(second.ctx.artifact_store.has(&blob.digest));
}

/// A snapshot must not linger: it is unencrypted, and is also uploaded to masters that do not restore it.
#[tokio::test]
async fn master_removes_a_snapshot_once_no_manifest_references_it() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let put = |bytes: &[u8]| {
        let blob = Blob { digest: Digest::of(bytes), size: bytes.len() as u64 };
        master.ctx.artifact_store.put(&blob.digest, &mut &*bytes).unwrap();
        blob
    };
    let snapshot = put(b"snapshot data");
    let coming = put(b"blob of a manifest that has not arrived");
    let left = |unnamed_for| {
        master.ctx.remove_unused_snapshots(unnamed_for).unwrap();
        master.ctx.artifact_store.digests()
    };
    let both = BTreeSet::from([snapshot.digest.clone(), coming.digest.clone()]);
    let restoring = [7, 8].map(|node| world.restoring(&format!("agents-{node}"), 1, &snapshot));
    assert!(world.publish(&master, &restoring).await.is_empty());
    assert!(world.publish(&master, &[world.manifest("agents-7", 2, None)]).await.is_empty());
    assert_eq!(left(Duration::ZERO), both, "another node still restores the snapshot");
    assert!(world.publish(&master, &[world.manifest("agents-8", 2, None)]).await.is_empty());
    assert_eq!(left(Duration::from_hours(1)), both, "the grace period has not ended");
    assert_eq!(left(Duration::ZERO), BTreeSet::from([coming.digest]));
}

/// Data from a newer version of Castrum must pass through masters that do not understand it.
#[tokio::test]
async fn unknown_fields_are_relayed_unchanged() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let mut node = world.agent(7).await;
    let signed = world.manifest(&node.name, 3, None);
    let manifest = signed.manifest.replacen('{', "{\"tides\":{\"ebb\":true},", 1);
    let later = world.sign_again(SignedManifest { manifest, ..signed.clone() });
    assert!(world.publish(&master, std::slice::from_ref(&later)).await.is_empty());
    wait_for_generation(&mut node, 3).await;
    assert_eq!(node.manifest.borrow().as_ref(), Some(&later), "the relayed data is unchanged");
    assert!(node.ctx.identity.verify_signature(&later).is_ok() && node.ctx.identity.verify(&later).is_err());
    let tampered = SignedManifest { content: Digest::of(b"x"), ..later };
    let refused = world.publish(&master, &[world.sign_again(tampered)]).await;
    assert!(
        refused[&node.name].contains("the manifest's `content` differs from the signed value"),
        "{refused:?}"
    );

    let status = world.status("agents-8", 1, &[]);
    let mut reported = serde_json::to_value(&status).unwrap();
    reported["tides"] = "high".into();
    let client = world.client(&[node_dns(&status.node), role_dns(Role::Agent)]);
    let call = TestRequest { method: "PUT", path: "/v1/status", body: reported.to_string().into() };
    assert_eq!(send(&client, master.address, call).await.0, 204);
    let (_, response) = world.get(&world.installer(), &master, "/v1/watch?after=0").await;
    let response: serde_json::Value = serde_json::from_slice(&response).unwrap();
    let statuses = response["statuses"].as_array().unwrap();
    assert!(statuses.iter().any(|one| one["status"] == reported), "{statuses:?}");
}
