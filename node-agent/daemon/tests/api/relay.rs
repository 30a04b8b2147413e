//! Manifests go down and statuses go up, at once, and past masters that die.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_agent::api::Context;
use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::{Digest, Role};
use castrum_model::trust::{node_dns, role_dns};

use crate::world::{Ask, Node, Peers, World, ask, soon, until};

async fn generation(node: &mut Node, wanted: u64) {
    let holds = |held: &Option<castrum_model::manifest::SignedManifest>| {
        held.as_ref().is_some_and(|signed| signed.generation == wanted)
    };
    soon("a manifest", node.manifest.wait_for(holds)).await.unwrap();
}

/// Bound for a median delay. Without a wake-up, news would wait for the next heartbeat (5 s) or the end of a long poll.
const WAKE_UP: Duration = Duration::from_secs(2);

async fn heard_of(world: &World, masters: &[&Node], node: &str, what: impl Fn(u64) -> bool) {
    soon("a status", async {
        loop {
            for master in masters {
                let seen = world.watch(master, 0).await;
                if seen
                    .statuses
                    .iter()
                    .any(|one| one.status.node.as_str() == node && what(one.status.sequence))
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
    let world = World::new(1);
    let master = world.master(1).await;
    let mut node = world.agent(7).await;
    let mut took = Vec::new();
    for number in 1..=20 {
        // The node has to be waiting by then.
        tokio::time::sleep(Duration::from_millis(30)).await;
        let signed = world.manifest(&node.name, number, None);
        let begun = Instant::now();
        assert!(world.publish(&master, &[signed]).await.is_empty());
        generation(&mut node, number).await;
        took.push(begun.elapsed());
    }
    took.sort();
    println!("publish to arrival (with a new TLS connection): median {:?}, longest {:?}", took[10], took[19]);
    assert!(took[10] < WAKE_UP, "{took:?}");
}

#[tokio::test]
async fn a_change_of_status_wakes_the_installer_at_once() {
    let world = World::new(1);
    let master = world.master(1).await;
    let node = world.agent(7).await;
    heard_of(&world, &[&master], &node.name, |_| true).await;
    let mut after = world.watch(&master, 0).await.cursor;
    let mut took = Vec::new();
    for number in 1..=10_u64 {
        tokio::time::sleep(Duration::from_millis(80)).await;
        let begun = Instant::now();
        let (seen, ()) = tokio::join!(
            async {
                loop {
                    let seen = world.watch(&master, after).await;
                    after = seen.cursor;
                    if let Some(one) = seen.statuses.into_iter().find(|one| one.status.generation == number) {
                        return one;
                    }
                }
            },
            async {
                tokio::time::sleep(Duration::from_millis(20)).await;
                node.say(|status| status.generation = number);
            }
        );
        took.push(begun.elapsed().saturating_sub(Duration::from_millis(20)));
        assert!(seen.age_ms < 4000);
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("later");
        let said = Duration::from_millis(seen.status.at.0);
        assert!(
            since.saturating_sub(said) < Duration::from_secs(4),
            "it was said just now, and says {said:?}"
        );
    }
    took.sort();
    println!("status to installer: median {:?}, longest {:?}", took[5], took[9]);
    assert!(took[5] < WAKE_UP, "{took:?}");
}

#[tokio::test]
async fn a_node_moves_on_when_its_master_dies() {
    let world = World::new(3);
    let mut masters = vec![world.master(1).await, world.master(2).await, world.master(3).await];
    let mut node = world.agent(7).await;
    heard_of(&world, &masters.iter().collect::<Vec<_>>(), &node.name, |_| true).await;
    let mut home = None;
    for (place, master) in masters.iter().enumerate() {
        let seen = world.watch(master, 0).await;
        if seen.statuses.iter().any(|one| one.status.node.as_str() == node.name) {
            home = Some(place);
        }
    }
    masters.remove(home.expect("one has heard of it")).kill().await;
    let begun = Instant::now();
    node.say(|status| status.problem = Some("lonely".to_owned()));
    let left: Vec<&Node> = masters.iter().collect();
    heard_of(&world, &left, &node.name, |sequence| sequence == 2).await;
    println!("status past a dead master: {:?}", begun.elapsed());
    let signed = world.manifest(&node.name, 1, None);
    for master in &masters {
        assert!(world.publish(master, std::slice::from_ref(&signed)).await.is_empty());
    }
    generation(&mut node, 1).await;
    println!("manifest past a dead master: {:?}", begun.elapsed());
    assert!(begun.elapsed() < Duration::from_secs(14), "the node waited for its 15 s scan of the masters");
}

#[tokio::test]
async fn a_report_alone_finds_the_master_that_lives() {
    let world = World::new(3);
    // Wherever it begins, two of three are not there.
    for number in [1, 2, 3] {
        let master = world.master(number).await;
        let (identity, tls) = world.enrolled("agents-7", Role::Agent, 7);
        let name = identity.node.to_string();
        let (_status, said) = tokio::sync::watch::channel(world.status(&name, 1, &[]));
        let ctx = Context::new(identity, tls, Arc::new(Peers::default()), said).unwrap();
        let reporting = tokio::spawn(castrum_agent::api::report(ctx));
        heard_of(&world, &[&master], &name, |_| true).await;
        reporting.abort();
        master.kill().await;
    }
}

#[tokio::test]
async fn a_frozen_master_is_left_as_well() {
    let world = World::new(2);
    // It takes connections, as a stopped process does, and never says a word.
    let frozen = tokio::net::TcpListener::bind((world.address(1), world.port)).await.unwrap();
    let second = world.master(2).await;
    let mut node = world.agent(7).await;
    heard_of(&world, &[&second], &node.name, |_| true).await;
    assert!(world.publish(&second, &[world.manifest(&node.name, 1, None)]).await.is_empty());
    generation(&mut node, 1).await;
    drop(frozen);
}

#[tokio::test]
async fn a_master_is_its_own_relay_and_looks_around_when_it_starts() {
    let world = World::new(2);
    let mut first = world.master(1).await;
    let own = world.manifest("masters-1", 1, None);
    assert!(world.publish(&first, std::slice::from_ref(&own)).await.is_empty());
    generation(&mut first, 1).await;
    heard_of(&world, &[&first], "masters-1", |_| true).await;
    // What was published while the second one was away, it finds at the first.
    assert!(world.publish(&first, &[world.manifest("masters-2", 3, None)]).await.is_empty());
    let mut second = world.master(2).await;
    generation(&mut second, 3).await;
    assert!(world.watch(&second, 0).await.published.contains_key("masters-2"));
}

#[tokio::test]
async fn what_was_published_outlives_the_master_and_damage_does_not() {
    let world = World::new(1);
    let master = world.master(1).await;
    let (a, b) = (world.manifest("agents-7", 4, None), world.manifest("agents-8", 2, None));
    assert!(world.publish(&master, &[a, b]).await.is_empty());
    let before = world.watch(&master, 0).await.cursor;
    let (identity, tls, address) = (master.ctx.identity.clone(), master.tls.clone(), master.address);
    master.kill().await;
    let damaged = identity.root.join("var/lib/castrum/manifests/agents-8.json");
    let text = std::fs::read_to_string(&damaged).unwrap().replace("test", "best");
    std::fs::write(&damaged, text).unwrap();
    let master = Node::start(identity, tls, address.ip(), castrum_agent::api::Limits::default()).await;
    let seen = world.watch(&master, before).await;
    assert!(seen.cursor > before, "a cursor of the life before gets everything");
    let held: Vec<&str> = seen.published.keys().map(castrum_model::names::NodeName::as_str).collect();
    assert_eq!(held, ["agents-7"]);
    let ahead = world.watch(&master, seen.cursor + 1_000_000_000).await;
    assert_eq!(ahead.published, seen.published, "the clock was set back since");
    let older = world.publish(&master, &[world.manifest("agents-7", 3, None)]).await;
    assert_eq!(older.len(), 1, "{older:?}");
}

#[tokio::test]
async fn a_lying_master_cannot_end_the_talk() {
    let world = World::new(2);
    let first = world.master(1).await;
    let second = world.master(2).await;
    let mut lie = world.manifest("agents-7", 1, None);
    lie.generation = u64::MAX;
    assert_eq!(world.publish(&first, std::slice::from_ref(&lie)).await.len(), 1);
    // Planted behind the relay's back.
    for master in [&first, &second] {
        assert!(world.publish(master, &[world.manifest("agents-7", 1, None)]).await.is_empty());
    }
    let path = first.ctx.identity.root.join("var/lib/castrum/manifests/agents-7.json");
    std::fs::write(path, serde_json::to_vec(&lie).unwrap()).unwrap();
    let mut node = world.agent(7).await;
    generation(&mut node, 1).await;
}

#[tokio::test]
async fn a_master_that_cannot_relay_its_own_manifest_is_given_it_and_relays_it_later() {
    let world = World::new(2);
    let first = world.master(1).await;
    assert!(world.publish(&first, &[world.manifest("masters-2", 1, None)]).await.is_empty());
    // What stands in the way of a file's draft stands in the way of the file.
    let draft = world.dir.path().join("masters-2-1/var/lib/castrum/manifests/.castrum-masters-2.json");
    std::fs::create_dir_all(&draft).unwrap();
    let mut second = world.master(2).await;
    generation(&mut second, 1).await;
    assert!(world.watch(&second, 0).await.published.is_empty());
    std::fs::remove_dir(&draft).unwrap();
    soon("it is relayed", async {
        while world.watch(&second, 0).await.published.is_empty() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_master_keeps_the_blobs_that_its_manifests_name() {
    let world = World::new(1);
    let master = world.master(1).await;
    let digest = Digest::of(b"bundle");
    let others = Digest::of(b"other");
    let mut old = Vec::new();
    for (name, bytes) in [(&digest, b"bundle".as_slice()), (&others, b"other"), (&world.agent, b"the agent")]
    {
        old.push(master.ctx.depot.put(name, &mut &bytes[..]).unwrap());
    }
    let blob = castrum_model::manifest::Blob { digest: digest.clone(), size: 6 };
    assert!(world.publish(&master, &[world.manifest("agents-7", 1, Some(blob))]).await.is_empty());
    let hours_ago = std::time::SystemTime::now() - Duration::from_hours(2);
    for path in old {
        std::fs::File::options().write(true).open(path).unwrap().set_modified(hours_ago).unwrap();
    }
    master.ctx.collect(&std::collections::BTreeSet::new()).unwrap();
    until("collected", || !master.ctx.depot.has(&others)).await;
    assert!(master.ctx.depot.has(&digest) && master.ctx.depot.has(&world.agent));
}

/// It is data in the clear, and lies also where nobody lays it down.
#[tokio::test]
async fn a_snapshot_goes_from_a_master_as_soon_as_no_manifest_names_it_any_more() {
    let world = World::new(1);
    let master = world.master(1).await;
    let put = |bytes: &[u8]| {
        let blob = Blob { digest: Digest::of(bytes), size: bytes.len() as u64 };
        master.ctx.depot.put(&blob.digest, &mut &*bytes).unwrap();
        blob
    };
    let (snapshot, coming) = (put(b"what the store held"), put(b"of a manifest that is still on its way"));
    let left = |unnamed_for| {
        master.ctx.drop_spent(unnamed_for).unwrap();
        master.ctx.depot.held()
    };
    let both = BTreeSet::from([snapshot.digest.clone(), coming.digest.clone()]);
    let told = [7, 8].map(|node| world.restoring(&format!("agents-{node}"), 1, &snapshot));
    assert!(world.publish(&master, &told).await.is_empty());
    assert!(world.publish(&master, &[world.manifest("agents-7", 2, None)]).await.is_empty());
    assert_eq!(left(Duration::ZERO), both, "another node is to lay it down");
    assert!(world.publish(&master, &[world.manifest("agents-8", 2, None)]).await.is_empty());
    assert_eq!(left(Duration::from_hours(1)), both, "another one may be told of it in a moment");
    assert_eq!(left(Duration::ZERO), BTreeSet::from([coming.digest]));
}

/// What a later version of Castrum says goes through masters that do not understand it yet.
#[tokio::test]
async fn what_a_later_version_says_is_handed_on_as_it_is() {
    let world = World::new(1);
    let master = world.master(1).await;
    let mut node = world.agent(7).await;
    let signed = world.manifest(&node.name, 3, None);
    let manifest = signed.manifest.replacen('{', "{\"tides\":{\"ebb\":true},", 1);
    let later = world.sign_again(SignedManifest { manifest, ..signed.clone() });
    assert!(world.publish(&master, std::slice::from_ref(&later)).await.is_empty());
    generation(&mut node, 3).await;
    assert_eq!(node.manifest.borrow().as_ref(), Some(&later), "byte for byte");
    assert!(node.ctx.identity.vouch(&later).is_ok() && node.ctx.identity.verify(&later).is_err());
    let bent = SignedManifest { content: Digest::of(b"x"), ..later };
    let refused = world.publish(&master, &[world.sign_again(bent)]).await;
    assert!(refused[&node.name].contains("its content is not what was signed"), "{refused:?}");

    let status = world.status("agents-8", 1, &[]);
    let mut said = serde_json::to_value(&status).unwrap();
    said["tides"] = "high".into();
    let client = world.client(&[node_dns(&status.node), role_dns(Role::Agent)]);
    let call = Ask { method: "PUT", path: "/v1/status", body: said.to_string().into() };
    assert_eq!(ask(&client, master.address, call).await.0, 204);
    let (_, answer) = world.get(&world.installer(), &master, "/v1/watch?after=0").await;
    let answer: serde_json::Value = serde_json::from_slice(&answer).unwrap();
    let statuses = answer["statuses"].as_array().unwrap();
    assert!(statuses.iter().any(|one| one["status"] == said), "{statuses:?}");
}
