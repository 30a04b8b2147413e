//! What a node was well with is kept for as long as it may have to go back.

use castrum_model::manifest::{Batch, ComponentManifest, ProbationTerms};

use super::*;

/// A manifest on which one component reads `version`.
fn with(cluster: &Cluster, generation: u64, version: u32) -> SignedManifest {
    with_more(cluster, (generation, version), |_| {})
}

fn with_more(
    cluster: &Cluster,
    (generation, version): (u64, u32),
    more: impl FnOnce(&mut Manifest),
) -> SignedManifest {
    let component = serde_json::json!({
        "name": "etcd", "wave": 1, "requires": [], "bundle": null, "account": null, "folders": [],
        "config": { "version": version.to_string() }, "unit": "[Service]", "membership": null, "facts": {},
        "checks": [], "digest": Digest::of(b""),
    });
    let component: ComponentManifest = serde_json::from_value(component).unwrap();
    let signed = cluster.manifest("agents-1", generation, "demo");
    let manifest: Manifest = serde_json::from_str(&signed.manifest).unwrap();
    let probation = Some(ProbationTerms { settle: 9, steady: 1, drain: 0, ..ProbationTerms::default() });
    let mut manifest = Manifest { components: vec![Arc::new(component.sealed())], probation, ..manifest };
    more(&mut manifest);
    let manifest = manifest.sealed();
    let text = serde_json::to_string(&manifest).unwrap();
    cluster.sign(SignedManifest { content: manifest.content, manifest: text, ..signed })
}

fn in_batch(manifest: &mut Manifest) {
    manifest.probation.as_mut().unwrap().batch = Some(Batch { name: "it".to_owned(), beside: [].into() });
}

fn shown(book: &Book) -> String {
    book.manifest().unwrap().components[0].config["version"].clone()
}

fn settle(book: &mut Book) {
    let process = book.manifest().unwrap().components[0].process_digest();
    let entry = Entry { settled: Some(process), ..Entry::default() };
    book.update(|ledger| drop(ledger.components.insert("etcd".parse().unwrap(), entry))).unwrap();
}

#[test]
fn what_the_node_was_well_with_is_kept_until_the_next_is_good() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    let again = || Book::open(&cluster.path(), &identity).unwrap();
    assert!(book.accept(with(&cluster, 1, 1), &identity).unwrap());
    assert!(book.accept(with(&cluster, 2, 2), &identity).unwrap());
    assert!(book.probation().is_none(), "it was never well with the first");
    settle(&mut book);
    assert!(
        book.accept(with(&cluster, 3, 2), &identity).unwrap() && book.probation().is_none(),
        "nothing differs"
    );
    assert!(book.accept(with(&cluster, 4, 4), &identity).unwrap() && book.probation().is_some());
    // Another one before that was good: what was well is still the one before both.
    assert!(book.accept(with(&cluster, 5, 5), &identity).unwrap());
    book = again();
    assert_eq!((shown(&book), book.probation().is_some()), ("5".to_owned(), true));
    book.fall_back(Ill { component: None, why: "it fails".to_owned() }, Vec::new(), Timestamp(7)).unwrap();
    for _ in 0..2 {
        assert_eq!((shown(&book), book.generation(), book.probation().is_some()), ("2".to_owned(), 5, false));
        let fall = book.ledger().fell_back.as_ref().unwrap();
        assert_eq!((fall.generation, fall.why.as_str(), fall.components.len()), (5, "it fails", 1));
        assert!(!book.accept(with(&cluster, 5, 5), &identity).unwrap(), "the same is nothing new");
        book = again();
    }
    // The same once more, in a newer generation, is tried; what it was before is not.
    assert!(book.accept(with(&cluster, 6, 5), &identity).unwrap());
    assert_eq!((shown(&book), book.probation().is_some()), ("5".to_owned(), true));
    book.passed().unwrap();
    assert!(again().probation().is_none() && shown(&again()) == "5");
    settle(&mut book);
    assert!(book.accept(with(&cluster, 7, 8), &identity).unwrap() && book.probation().is_some());
    assert!(book.accept(with(&cluster, 8, 5), &identity).unwrap() && book.probation().is_none());
    assert!(book.ledger().before.is_none() && book.ledger().fell_back.is_none());
}

#[test]
fn the_way_back_from_what_is_on_probation_and_was_well_is_tried_as_any_change() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    for (generation, version) in [(1, 1), (2, 2), (3, 1)] {
        assert!(book.accept(with(&cluster, generation, version), &identity).unwrap());
        settle(&mut book);
    }
    let (before, _) = book.probation().expect("else nobody would be drained for it");
    assert_eq!(before.generation, 2);
}

#[test]
fn what_was_before_a_batch_is_gone_back_to_when_it_is_recalled_and_is_forgotten_with_another_change() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let again = || Book::open(&cluster.path(), &identity).unwrap();
    let take = |signed: SignedManifest| {
        let mut book = again();
        assert!(book.accept(signed, &identity).unwrap());
        let (runs, is_tried) = (shown(&book), book.probation().is_some());
        assert_eq!(shown(&again()), runs);
        settle(&mut book);
        book.passed().unwrap();
        (runs, is_tried)
    };
    take(with(&cluster, 0, 1));
    take(with_more(&cluster, (1, 2), in_batch));
    take(with_more(&cluster, (2, 2), in_batch));
    let before = again().way_back().expect("it is said when the probation is over").before;
    let recall =
        |generation| with_more(&cluster, (generation, 2), |manifest| manifest.recall = before.clone());
    assert_eq!(take(recall(3)), ("1".to_owned(), true));
    assert_eq!((again().generation(), again().way_back()), (3, None));
    let mut book = again();
    book.resign(recall(3), &identity).unwrap();
    assert_eq!(shown(&book), "1");
    // Who fails with the next goes back to what it was recalled to.
    assert!(book.accept(with(&cluster, 4, 4), &identity).unwrap());
    book.fall_back(Ill { component: None, why: "it fails".to_owned() }, Vec::new(), Timestamp(7)).unwrap();
    assert_eq!(shown(&again()), "1");
    assert_eq!(take(recall(5)).0, "2", "it has nothing to go back to any more");
}

#[test]
fn there_is_no_way_back_from_a_batch_that_brings_another_component_or_other_keys() {
    let has_way_back = |more: fn(&mut Manifest)| {
        let cluster = Cluster::new();
        let identity = cluster.identity();
        let mut book = Book::open(&cluster.path(), &identity).unwrap();
        book.accept(with(&cluster, 1, 1), &identity).unwrap();
        settle(&mut book);
        let next = with_more(&cluster, (2, 2), |manifest| {
            in_batch(manifest);
            more(manifest);
        });
        book.accept(next, &identity).unwrap();
        book.way_back().is_some()
    };
    assert!(has_way_back(|_| {}));
    assert!(!has_way_back(|manifest| {
        let other = ComponentManifest { name: "other".parse().unwrap(), ..(*manifest.components[0]).clone() };
        manifest.components.push(Arc::new(other.sealed()));
    }));
    assert!(!has_way_back(|manifest| {
        let keys =
            serde_json::json!({"authorities": ["CA"], "verify_keys": ["key"], "digest": Digest::of(b"")});
        manifest.credentials = Some(serde_json::from_value(keys).unwrap());
    }));
}
