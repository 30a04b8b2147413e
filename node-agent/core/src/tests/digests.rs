//! What a manifest's digests are of, and what is read of one that a later version wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::manifest::*;
use castrum_model::names::{Digest, Role};
use serde_json::{Value, json};

use crate::facts::{set_digest, units_digest};

fn component() -> ComponentManifest {
    let blob = Blob { digest: Digest::of(b"bundle"), size: 6 };
    ComponentManifest {
        name: "etcd".parse().expect("a name"),
        wave: 1,
        requires: BTreeSet::new(),
        bundle: Some(blob),
        account: Some("etcd".to_owned()),
        folders: Vec::new(),
        config: BTreeMap::from([("a.conf".to_owned(), "x = 1\n".to_owned())]),
        reload: std::collections::BTreeSet::new(),
        first: std::collections::BTreeMap::new(),
        unit: Some("[Service]\nExecStart=/bin/true\n".to_owned()),
        membership: None,
        facts: BTreeMap::new(),
        checks: Vec::new(),
        restore: None,
        availability: None,
        credentials: None,
        digest: Digest::of(b""),
        digests: Digests::default(),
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
        orders: std::collections::BTreeMap::new(),
        recall: std::collections::BTreeMap::new(),
        incarnation: None,
        excused: BTreeSet::new(),
        authorized_keys: Vec::new(),
        probation: None,
        availability: castrum_model::availability::Availability::Active,
        credentials: None,
        components: vec![Arc::new(component().sealed())],
    }
}

fn signed(manifest: &Value) -> SignedManifest {
    SignedManifest {
        node: "masters-1".parse().expect("a name"),
        generation: 7,
        content: self::manifest().sealed().content,
        manifest: manifest.to_string(),
        signature: String::new(),
    }
}

/// Agents compare these with what they wrote down before they were replaced: another form would restart what runs.
#[test]
fn what_nodes_compare_with_their_ledger_keeps_its_form() {
    let (component, manifest) = (component(), manifest());
    let digests = [
        ("process", component.process_digest()),
        ("config", component.config_digest()),
        ("unit", component.unit_digest()),
        ("units", units_digest(&manifest)),
        ("set", set_digest(&manifest)),
    ];
    let pinned = [
        ("process", "4c0d2edb2a781e5e8c7ecda5e8056ffbde975a53c61874761828a20fb47828f8"),
        ("config", "ca72c385f97f9c4ce2760451d33ab0e5103830c114ebabb57530a4a7dfa0acba"),
        ("unit", "2ea0afb55e1d51278c7ce250f6614e75cba4bbe889ab18b60c788f15089cd03c"),
        ("units", "4d3db0ee4fc1dce4d33c58cf667299a5cefb99d2f187605086bd546f8623544e"),
        ("set", "a0ae00428f218a80ab12084ff6aeb4ab0c7a282e602e219c303660f48978ac19"),
    ];
    assert_eq!(digests.each_ref().map(|(what, digest)| (*what, digest.as_str())), pinned);
}

#[test]
fn the_content_is_all_but_the_generation() {
    let content = |change: &dyn Fn(&mut Manifest)| {
        let mut manifest = manifest();
        change(&mut manifest);
        manifest.sealed().content
    };
    let same = content(&|_| {});
    assert_eq!(content(&|manifest| manifest.generation = 8), same);
    assert_eq!(manifest().sealed().sealed().content, same, "sealed again");
    let peer = Peer { name: "masters-2".parse().expect("a name"), address: [10, 0, 0, 2].into() };
    assert_ne!(content(&|manifest| manifest.masters.push(peer.clone())), same);
    assert_ne!(content(&|manifest| manifest.components.clear()), same);
    let terms = castrum_model::manifest::ProbationTerms::default();
    assert_eq!(content(&|manifest| manifest.probation = Some(terms.clone())), same);
    assert_ne!(content(&|manifest| manifest.agent.digest = Digest::of(b"another")), same);
    let wave = |manifest: &mut Manifest| {
        let mut component = component();
        component.wave = 2;
        manifest.components = vec![Arc::new(component.sealed())];
    };
    assert_ne!(content(&wave), same, "whatever of a component differs");
    assert_eq!(manifest().sealed().generation, 7);
}

#[test]
fn of_a_later_version_the_head_is_read_and_the_rest_is_not() {
    let mut later = serde_json::to_value(manifest().sealed()).expect("plain data");
    later["format_version"] = json!(9);
    later["tides"] = json!({ "ebb": true });
    later["components"][0]["moon"] = json!("full");
    let head = signed(&later).head().expect("a head");
    assert_eq!((head.format_version, head.generation, head.node.as_str()), (9, 7, "masters-1"));
    let blobs: Vec<&Digest> = head.blobs().map(|blob| &blob.digest).collect();
    assert_eq!(blobs, [&Digest::of(b"bundle"), &Digest::of(b"agent")]);
    serde_json::from_value::<Manifest>(later.clone())
        .expect_err("what is not understood is not taken for nothing");
    for (field, other) in
        [("node", json!("masters-2")), ("generation", json!(8)), ("content", json!(Digest::of(b"x")))]
    {
        let mut bent = later.clone();
        bent[field] = other;
        let error = signed(&bent).head().expect_err("another inside").to_string();
        assert_eq!(error, format!("its {field} is not what was signed"));
    }
}

/// Members come and go: whoever runs is told nothing of it by this.
#[test]
fn what_is_read_at_the_first_start_is_in_no_digest() {
    let first = BTreeMap::from([("initial.env".to_owned(), "a,b".to_owned())]);
    let (before, after) = (component(), ComponentManifest { first: first.clone(), ..component() });
    let sealed = after.clone().sealed();
    assert_eq!((&sealed.digest, sealed.first.len()), (&before.clone().sealed().digest, 1));
    assert_eq!(before.process_digest(), after.process_digest());
    let content = |component: ComponentManifest| {
        Manifest { components: vec![Arc::new(component.sealed())], ..manifest() }.sealed().content
    };
    assert_eq!(content(before), content(after));
}

#[test]
fn what_data_is_replaced_by_is_told_but_changes_no_component() {
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 8 };
    let restore = RestoreManifest { id: "one".to_owned(), snapshot, script: "lay it down".to_owned() };
    let restoring = ComponentManifest { restore: Some(restore.clone()), ..component() }.sealed();
    assert_eq!((&restoring.digest, &restoring.restore), (&component().sealed().digest, &Some(restore)));
    let content = |component: ComponentManifest| {
        Manifest { components: vec![Arc::new(component)], ..manifest() }.sealed().content
    };
    assert_ne!(content(restoring), content(component().sealed()));
}
