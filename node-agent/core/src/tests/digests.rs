//! Tests of which fields the manifest digests cover, and of parsing manifests from newer versions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::manifest::*;
use castrum_model::names::{Digest, Role};
use serde_json::{Value, json};

use crate::facts::{release_digest, units_digest};

fn component() -> ComponentManifest {
    let blob = Blob { digest: Digest::of(b"bundle"), size: 6 };
    ComponentManifest {
        name: "etcd".parse().expect("a name"),
        wave: 1,
        requires: BTreeSet::new(),
        bundle: Some(blob),
        account: Some("etcd".to_owned()),
        directories: Vec::new(),
        config: BTreeMap::from([("a.conf".to_owned(), "x = 1\n".to_owned())]),
        bootstrap_config: std::collections::BTreeMap::new(),
        live_config: std::collections::BTreeMap::new(),
        unit: Some("[Service]\nExecStart=/bin/true\n".to_owned()),
        checks: Vec::new(),
        restore: None,
        availability: None,
        credentials: None,
        digest: Digest::of(b""),
        secrets: None,
        sealed: None,
        os_update: None,
        digests: DigestCache::default(),
    }
}

fn manifest() -> Manifest {
    Manifest {
        format_version: MANIFEST_FORMAT,
        cluster: "0123456789ab".parse().expect("an id"),
        cluster_name: "demo".parse().expect("a name"),
        node: "masters-1".parse().expect("a name"),
        role: Role::Master,
        generation: 7,
        content: Digest::of(b""),
        agent: Blob { digest: Digest::of(b"agent"), size: 5 },
        masters: Vec::new(),
        preflight: None,
        member_operations: std::collections::BTreeMap::new(),
        batch_rollback: std::collections::BTreeMap::new(),
        prefetch: std::collections::BTreeMap::new(),
        incarnation: None,
        failed_peers: BTreeSet::new(),
        authorized_keys: Vec::new(),
        certificate_lifetime: None,
        other_agents: Vec::new(),
        hooks: None,
        bake: None,
        availability: castrum_model::availability::Availability::Active,
        credentials: None,
        components: vec![Arc::new(component().with_digest())],
    }
}

fn signed(manifest: &Value) -> SignedManifest {
    SignedManifest {
        node: "masters-1".parse().expect("a name"),
        generation: 7,
        content: self::manifest().with_digest().content,
        manifest: manifest.to_string(),
        signature: String::new(),
    }
}

/// An updated agent compares these digests with those that the old agent saved. If they differed, it would
/// restart running components.
#[test]
fn digests_stored_in_the_node_state_are_stable() {
    let component = component();
    let manifest = manifest();
    let digests = [
        ("process", component.process_digest()),
        ("config", component.config_digest()),
        ("unit", component.unit_digest()),
        ("units", units_digest(&manifest)),
        ("release", release_digest(&manifest)),
    ];
    let pinned = [
        ("process", "4c0d2edb2a781e5e8c7ecda5e8056ffbde975a53c61874761828a20fb47828f8"),
        ("config", "ca72c385f97f9c4ce2760451d33ab0e5103830c114ebabb57530a4a7dfa0acba"),
        ("unit", "2ea0afb55e1d51278c7ce250f6614e75cba4bbe889ab18b60c788f15089cd03c"),
        ("units", "4d3db0ee4fc1dce4d33c58cf667299a5cefb99d2f187605086bd546f8623544e"),
        ("release", "a0ae00428f218a80ab12084ff6aeb4ab0c7a282e602e219c303660f48978ac19"),
    ];
    assert_eq!(digests.each_ref().map(|(label, digest)| (*label, digest.as_str())), pinned);
}

#[test]
fn content_digest_ignores_only_generation_bake_policy_and_prefetch() {
    let content = |change: &dyn Fn(&mut Manifest)| {
        let mut manifest = manifest();
        change(&mut manifest);
        manifest.with_digest().content
    };
    let same = content(&|_| {});
    assert_eq!(content(&|manifest| manifest.generation = 8), same);
    assert_eq!(manifest().with_digest().with_digest().content, same, "computing the digest is idempotent");
    let peer = Peer::new("masters-2".parse().expect("a name"), [10, 0, 0, 2].into());
    assert_ne!(content(&|manifest| manifest.masters.push(peer.clone())), same);
    assert_ne!(content(&|manifest| manifest.components.clear()), same);
    let policy = castrum_model::manifest::BakePolicy::default();
    assert_eq!(content(&|manifest| manifest.bake = Some(policy.clone())), same);
    let prefetch = [("later".parse().expect("a name"), manifest().agent)];
    assert_eq!(content(&|manifest| manifest.prefetch = prefetch.clone().into()), same);
    assert_ne!(content(&|manifest| manifest.agent.digest = Digest::of(b"another")), same);
    let wave = |manifest: &mut Manifest| {
        let mut component = component();
        component.wave = 2;
        manifest.components = vec![Arc::new(component.with_digest())];
    };
    assert_ne!(content(&wave), same, "any change to a component changes the content digest");
    assert_eq!(manifest().with_digest().generation, 7);
}

#[test]
fn only_the_header_of_a_newer_manifest_format_is_parsed() {
    let mut later = serde_json::to_value(manifest().with_digest()).expect("plain data");
    later["format_version"] = json!(9);
    later["tides"] = json!({ "ebb": true });
    later["components"][0]["moon"] = json!("full");
    let header = signed(&later).header().expect("a header");
    assert_eq!((header.format_version, header.generation, header.node.as_str()), (9, 7, "masters-1"));
    let blobs: Vec<&Digest> = header.blobs().map(|blob| &blob.digest).collect();
    assert_eq!(blobs, [&Digest::of(b"bundle"), &Digest::of(b"agent")]);
    serde_json::from_value::<Manifest>(later.clone()).expect_err("unknown fields must not be ignored");
    for (field, other) in
        [("node", json!("masters-2")), ("generation", json!(8)), ("content", json!(Digest::of(b"x")))]
    {
        let mut tampered = later.clone();
        tampered[field] = other;
        let error = signed(&tampered).header().expect_err("the signed value differs").to_string();
        assert_eq!(error, format!("the manifest's `{field}` differs from the signed value"));
    }
}

/// The bootstrap config changes with the member list, and that must not restart running members.
#[test]
fn bootstrap_config_is_not_part_of_any_digest() {
    let bootstrap_config = BTreeMap::from([("initial.env".to_owned(), "a,b".to_owned())]);
    let before = component();
    let after = ComponentManifest { bootstrap_config: bootstrap_config.clone(), ..component() };
    let with_digest = after.clone().with_digest();
    assert_eq!(
        (&with_digest.digest, with_digest.bootstrap_config.len()),
        (&before.clone().with_digest().digest, 1)
    );
    assert_eq!(before.process_digest(), after.process_digest());
    let content = |component: ComponentManifest| {
        Manifest { components: vec![Arc::new(component.with_digest())], ..manifest() }.with_digest().content
    };
    assert_eq!(content(before), content(after));
}

#[test]
fn restore_changes_the_content_digest_but_not_the_component_digest() {
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 8 };
    let restore = RestoreManifest { id: "one".to_owned(), snapshot, script: "restore-snapshot".to_owned() };
    let restoring = ComponentManifest { restore: Some(restore.clone()), ..component() }.with_digest();
    assert_eq!((&restoring.digest, &restoring.restore), (&component().with_digest().digest, &Some(restore)));
    let content = |component: ComponentManifest| {
        Manifest { components: vec![Arc::new(component)], ..manifest() }.with_digest().content
    };
    assert_ne!(content(restoring), content(component().with_digest()));
}
