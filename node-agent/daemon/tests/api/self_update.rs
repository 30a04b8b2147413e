//! The compatibility check that a new agent binary must pass before it takes over.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use castrum_agent::actions::Actor;
use castrum_agent::paths::Paths;
use castrum_agent::self_update::trial::own_program;
use castrum_agent::self_update::{SuccessionError, check_command, prepare};
use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::Digest;

use crate::world::{Node, World};

fn actor(node: &Node) -> Actor {
    Actor {
        paths: Paths::new(node.ctx.identity.root.clone()),
        context: node.ctx.clone(),
        tls: node.tls.clone(),
        systemd: castrum_agent::host::systemd::Systemd::default(),
    }
}

fn program(text: &str) -> (Blob, Vec<u8>) {
    let bytes = text.as_bytes().to_vec();
    (Blob { digest: Digest::of(&bytes), size: bytes.len() as u64 }, bytes)
}

#[tokio::test]
async fn a_successor_is_fetched_and_says_itself_whether_it_can_go_on() {
    let world = World::new(1);
    let master = world.master(1).await;
    let node = world.agent(7).await;
    let actor = actor(&node);
    let signed = world.manifest(&node.name, 1, None);
    let fit = "#!/bin/sh\ntest \"$1$3\" = --rootcheck && test -d \"$2\" && test -s \"$4\"\n";
    let (blob, bytes) = program(fit);
    let error = prepare(&actor, &signed, &blob).await.unwrap_err();
    assert!(matches!(error, SuccessionError::Fetch(_)) && !error.is_final(), "{error:?}");
    master.ctx.depot.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    prepare(&actor, &signed, &blob).await.unwrap();
    let next = actor.paths.next_program();
    assert_eq!(fs::read(&next).unwrap(), bytes);
    assert_eq!(fs::metadata(&next).unwrap().permissions().mode() & 0o777, 0o755);
    assert_eq!(
        serde_json::from_slice::<SignedManifest>(&fs::read(actor.paths.offered()).unwrap()).unwrap(),
        signed
    );
    assert!(!actor.paths.trial().exists(), "the trial is begun by the loop");

    for (text, why) in [
        ("#!/bin/sh\necho no such >&2; echo luck >&2; exit 1\n", "no such luck"),
        ("\u{7f}no program", ""),
        ("#!/bin/sh\necho a panic >&2; kill -ABRT $$\n", "a panic"),
    ] {
        let (blob, bytes) = program(text);
        node.ctx.depot.put(&blob.digest, &mut bytes.as_slice()).unwrap();
        let error = prepare(&actor, &signed, &blob).await.unwrap_err();
        assert!(error.is_final() && error.to_string().contains(why), "{error:?}");
    }
    let (blob, bytes) = program("#!/bin/sh\nkill -9 $$\n");
    node.ctx.depot.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    let error = prepare(&actor, &signed, &blob).await.unwrap_err();
    assert!(
        !error.is_final() && error.is_silence(),
        "a machine without memory may have some again: {error:?}"
    );
}

#[tokio::test]
async fn a_program_can_go_on_only_with_its_own_manifest_and_all_of_it() {
    let mut world = World::new(1);
    let (identity, _) = world.enrolled("agents-7", castrum_model::names::Role::Agent, 7);
    let root = identity.root.clone();
    let offered = root.join("offered.json");
    let path = offered.to_str().unwrap();
    let asked = |signed: &SignedManifest| {
        fs::write(&offered, serde_json::to_vec(signed).unwrap()).unwrap();
        check_command(&root, path).map_err(|error| castrum_agent::error::chain(&error))
    };
    let other = asked(&world.manifest("agents-7", 1, None)).unwrap_err();
    assert!(other.contains("for the agent"), "{other}");
    world.agent = own_program().unwrap();
    let signed = world.manifest("agents-7", 1, None);
    asked(&signed).unwrap();
    let other = asked(&world.manifest("agents-8", 1, None)).unwrap_err();
    assert!(other.contains("is for agents-8"), "{other}");
    let manifest = signed.manifest.replacen('{', "{\"tides\":1,", 1);
    let later = asked(&world.sign_again(SignedManifest { manifest, ..signed.clone() })).unwrap_err();
    assert!(later.contains("tides"), "{later}");
    fs::write(root.join("var/lib/castrum/ledger.json"), "{}").unwrap();
    let torn = asked(&signed).unwrap_err();
    assert!(torn.contains("ledger"), "{torn}");
    fs::remove_file(root.join("var/lib/castrum/pki/node.crt")).unwrap();
    assert_eq!(asked(&signed).unwrap_err(), "this node has not joined");
}
