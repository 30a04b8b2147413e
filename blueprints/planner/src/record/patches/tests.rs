use super::*;
use crate::record::{LockedComponent, LockedContainerImage, LockedStack};

const IMAGE: &str = "postgresql:17";

fn locked(version: &str) -> LockedComponent {
    let package = LockedPackage {
        name: "package".to_owned(),
        version: version.to_owned(),
        architecture: "amd64".to_owned(),
        sha256: Digest::of(version.as_bytes()),
        size: 1,
        path: None,
    };
    LockedComponent { packages: vec![package], ..LockedComponent::default() }
}

/// A cluster in which the stack, a further component and an image all have `version`.
fn record(version: &str) -> ClusterRecord {
    let mut record = ClusterRecord::new("0123456789ab".parse().unwrap(), "demo".parse().unwrap());
    let digest = Digest::of(b"files");
    let image = LockedContainerImage { recipe: digest.clone(), layers: vec![locked(version)], digest: None };

    let pins = &mut record.pins;
    pins.components = ["kubelet", "etcd"].map(|name| (name.parse().unwrap(), locked(version))).into();
    pins.software.images.insert(IMAGE.to_owned(), image);
    pins.stack = Some(LockedStack {
        name: "test".to_owned(),
        version: version.to_owned(),
        emulated_version: None,
        digest,
    });
    record
}

fn targets() -> [PatchTarget; 3] {
    [
        PatchTarget::Stack(["kubelet".parse().unwrap()].into()),
        PatchTarget::Component("etcd".parse().unwrap()),
        PatchTarget::Image(IMAGE.to_owned()),
    ]
}

fn begin(cluster: &mut ClusterRecord, target: PatchTarget, version: &str, window: u64) -> Patch {
    let newer = record(version).pins;
    let patch = Patch::between(target, &cluster.pins, &newer).unwrap();
    let run = PatchRun {
        patch: patch.clone(),
        releases: BTreeSet::new(),
        already_unhealthy: BTreeSet::new(),
        window: Timestamp(window),
        is_rolling_back: false,
    };
    cluster.begin_patch(run, &newer);
    patch
}

/// The versions of the stack, and of the three targets.
fn versions(pins: &Pins) -> Vec<String> {
    let packages = targets().map(|target| target.packages(pins)[0].version.clone());
    [pins.stack.clone().unwrap().version].into_iter().chain(packages).collect()
}

#[test]
fn rollback_restores_only_its_target_and_is_remembered_until_a_later_patch_succeeds() {
    for target in targets() {
        let mut cluster = record("1");
        for other in targets().into_iter().filter(|other| *other != target) {
            begin(&mut cluster, other, "2", 0);
            cluster.end_patch();
        }
        let before = cluster.pins.clone();

        let bad = begin(&mut cluster, target.clone(), "2", 0);
        assert_eq!(versions(&cluster.pins), ["2"; 4]);
        cluster.roll_back_patch("it crashes".to_owned());
        cluster.end_patch();
        assert_eq!(Pins { patch_serial: before.patch_serial, ..cluster.pins.clone() }, before);
        assert_eq!(cluster.state.patches().failures_of(&bad).count(), 1);

        let good = begin(&mut cluster, target, "3", 1);
        assert_eq!(cluster.state.patches().failures_of(&good).count(), 0);
        cluster.end_patch();
        assert!(cluster.state.patches().failures.is_empty());
    }
}

#[test]
fn patches_of_one_window_are_one_upgrade_that_a_person_can_undo_permanently() {
    let [stack, component, image] = targets();
    let mut cluster = record("1");
    begin(&mut cluster, component, "2", 0);
    let undone = [stack, image].map(|target| begin(&mut cluster, target, "2", 1));
    cluster.end_patch();

    let previous = cluster.pins.before_last_upgrade();
    assert_eq!(versions(&previous), ["1", "1", "2", "1"]);

    let mut log = cluster.state.patches().clone();
    log.follow_apply(&cluster.pins, &cluster.pins);
    assert!(log.failures.is_empty());
    log.follow_apply(&cluster.pins, &previous);
    for patch in &undone {
        assert_eq!(log.failures_of(patch).collect::<Vec<_>>(), [&PatchFailure::Undone], "{patch}");
    }
}

#[test]
fn lock_file_selects_no_version_until_it_has_caught_up() {
    let mut cluster = record("1");
    let mut lock_file = cluster.pins.clone();
    for target in targets() {
        begin(&mut cluster, target, "2", 0);
    }

    let mut pins = cluster.pins.clone();
    pins.take_versions(lock_file.clone());
    assert_eq!(pins, cluster.pins);

    lock_file.patch_serial = cluster.pins.patch_serial;
    pins.take_versions(lock_file);
    assert_eq!(versions(&pins), ["1"; 4]);
}
