//! Tests the file system actions under a temporary root, including recovery from a crash.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use castrum_agent_core::{config_name, desired_release, release_name, store_name};
use castrum_model::manifest::{Blob, ComponentManifest, DirectoryManifest, Manifest};
use castrum_model::names::{Digest, Role};
use castrum_model::secrets::{SECRETS_DIR, SecretFiles, SecretType};
use castrum_pki::x509::pem;

use super::activation::{activate, configure, create_data_dir, write_bootstrap_config};
use super::facts::{clean_up, probe};
use crate::host::files::{make_dir, remove_atomic, temporary_sibling};
use crate::paths::Paths;

fn component(name: &str, unit: bool) -> ComponentManifest {
    ComponentManifest {
        name: name.parse().unwrap(),
        wave: 1,
        requires: [].into(),
        bundle: Some(Blob { digest: Digest::of(name.as_bytes()), size: 1 }),
        account: None,
        directories: vec![DirectoryManifest {
            path: format!("/var/lib/{name}"),
            owner: "root".into(),
            mode: 0o1750,
        }],
        config: BTreeMap::from([("a/b.conf".to_owned(), name.to_owned())]),
        bootstrap_config: std::collections::BTreeMap::new(),
        live_config: std::collections::BTreeMap::new(),
        unit: unit.then(|| "[Service]\n".to_owned()),
        checks: Vec::new(),
        restore: None,
        availability: None,
        credentials: None,
        digest: Digest::of(b""),
        secrets: None,
        sealed: None,
        os_update: None,
        digests: castrum_model::manifest::DigestCache::default(),
    }
}

fn manifest(generation: u64, components: Vec<ComponentManifest>) -> Manifest {
    Manifest {
        format_version: 1,
        cluster: "0123456789ab".parse().unwrap(),
        cluster_name: "demo".parse().unwrap(),
        node: "agents-1".parse().unwrap(),
        role: Role::Agent,
        generation,
        content: Digest::of(b""),
        agent: Blob { digest: Digest::of(b"agent"), size: 1 },
        masters: Vec::new(),
        preflight: None,
        incarnation: None,
        failed_peers: std::collections::BTreeSet::new(),
        authorized_keys: Vec::new(),
        certificate_lifetime: None,
        other_agents: Vec::new(),
        hooks: None,
        bake: None,
        member_operations: std::collections::BTreeMap::new(),
        batch_rollback: std::collections::BTreeMap::new(),
        prefetch: std::collections::BTreeMap::new(),
        availability: castrum_model::availability::Availability::Active,
        credentials: None,
        components: components.into_iter().map(Arc::new).collect(),
    }
}

fn node() -> (tempfile::TempDir, Paths) {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::new(dir.path());
    make_dir(&paths.state()).unwrap();
    make_dir(&paths.at("/etc")).unwrap();
    let me = rustix::process::getuid().as_raw();
    fs::write(paths.passwd(), format!("root:x:{me}:{me}::/root:/bin/sh\n")).unwrap();
    (dir, paths)
}

/// Installs the files that the agent writes before it activates a release.
fn install(paths: &Paths, manifest: &Manifest) {
    let me = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
    for component in &manifest.components {
        let blob = component.bundle.as_ref().unwrap();
        let bin = paths.store().join(store_name(&component.name, blob)).join("bin");
        make_dir(&bin).unwrap();
        fs::write(bin.join("run"), "program").unwrap();
        configure(paths, component, &config_name(component).unwrap(), |_| Ok(())).unwrap();
        component.directories.iter().for_each(|directory| create_data_dir(paths, directory, me).unwrap());
    }
}

#[test]
fn installed_files_are_observed_and_reachable_through_the_active_link() {
    let (_dir, paths) = node();
    let manifest = manifest(7, vec![component("etcd", true), component("overlay", false)]);
    assert_eq!(probe(&paths, &manifest).unwrap().stores.len(), 0);
    install(&paths, &manifest);
    let release = release_name(&manifest);
    activate(&paths, &manifest, &release).unwrap();
    activate(&paths, &manifest, &release).unwrap();

    let facts = probe(&paths, &manifest).unwrap();
    assert_eq!(facts.active.as_ref(), Some(&release));
    assert_eq!(facts.releases[&release], desired_release(&manifest));
    assert_eq!(
        (facts.stores, facts.configs),
        (desired_release(&manifest).stores, desired_release(&manifest).configs)
    );
    assert_eq!(facts.linked, ["etcd".parse().unwrap()].into());
    assert_eq!(facts.directories.len(), 2);

    let active = paths.active().join("etcd");
    assert_eq!(fs::read_to_string(active.join("store/bin/run")).unwrap(), "program");
    assert_eq!(fs::read_to_string(active.join("config/a/b.conf")).unwrap(), "etcd");
    assert_eq!(fs::read_to_string(active.join("castrum-etcd.service")).unwrap(), "[Service]\n");
    assert_eq!(fs::metadata(paths.at("/var/lib/etcd")).unwrap().mode() & 0o7777, 0o1750);
    let link = fs::read_link(paths.units().join("castrum-etcd.service")).unwrap();
    assert_eq!(
        link,
        Path::new("/opt/castrum/active/etcd/castrum-etcd.service"),
        "the link target does not include the test root"
    );
}

#[test]
fn damaged_config_tree_counts_as_missing_until_it_is_written_again() {
    let (_dir, paths) = node();
    let manifest = manifest(1, vec![component("etcd", true)]);
    let tree = paths.config().join(config_name(&manifest.components[0]).unwrap());
    for file in ["files/a/b.conf", "castrum-etcd.service"] {
        install(&paths, &manifest);
        assert_eq!(probe(&paths, &manifest).unwrap().configs.len(), 1);

        fs::write(tree.join(file), "damaged").unwrap();
        assert!(probe(&paths, &manifest).unwrap().configs.is_empty(), "{file}");
    }
}

#[test]
fn config_tree_with_a_truncated_or_deleted_secret_file_counts_as_missing() {
    let (_dir, paths) = node();
    let secrets = SecretFiles {
        trust: ["etcd".to_owned()].into(),
        secrets: [("tokens".to_owned(), SecretType::SigningKey)].into(),
        ..SecretFiles::default()
    };
    let manifest = manifest(1, vec![ComponentManifest { secrets: Some(secrets), ..component("api", true) }]);
    install(&paths, &manifest);
    let dir = paths.config().join(config_name(&manifest.components[0]).unwrap()).join(SECRETS_DIR);
    make_dir(&dir).unwrap();

    let files = [("etcd-ca.crt", "CERTIFICATE"), ("tokens.key", "PRIVATE KEY"), ("tokens.pub", "PUBLIC KEY")];
    for (damaged, label) in files {
        for (file, label) in files {
            fs::write(dir.join(file), pem(label, &[7; 90])).unwrap();
        }
        assert_eq!(probe(&paths, &manifest).unwrap().configs.len(), 1);

        fs::write(dir.join(damaged), &pem(label, &[7; 90])[..80]).unwrap();
        assert!(probe(&paths, &manifest).unwrap().configs.is_empty(), "{damaged}");
        fs::remove_file(dir.join(damaged)).unwrap();
        assert!(probe(&paths, &manifest).unwrap().configs.is_empty(), "{damaged}");
    }
}

#[test]
fn old_release_can_be_reactivated_after_a_new_one() {
    let (_dir, paths) = node();
    let old = manifest(1, vec![component("etcd", true)]);
    install(&paths, &old);
    activate(&paths, &old, &release_name(&old)).unwrap();
    let mut changed = component("etcd", true);
    changed.config.insert("a/b.conf".into(), "changed".into());
    let new = manifest(2, vec![changed]);
    install(&paths, &new);
    let active_config = || fs::read_to_string(paths.active().join("etcd/config/a/b.conf")).unwrap();
    assert_eq!(active_config(), "etcd");
    activate(&paths, &new, &release_name(&new)).unwrap();
    assert_eq!(active_config(), "changed");
    activate(&paths, &old, &release_name(&old)).unwrap();
    assert_eq!(active_config(), "etcd");
    let facts = probe(&paths, &old).unwrap();
    assert_eq!((facts.releases.len(), facts.configs.len()), (2, 2));
    remove_atomic(&paths.releases().join(release_name(&new))).unwrap();
    assert_eq!(probe(&paths, &old).unwrap().releases.len(), 1);
}

#[test]
fn unit_link_is_removed_when_a_component_loses_its_unit() {
    let (_dir, paths) = node();
    for (generation, unit) in [(1, true), (2, false)] {
        let manifest = manifest(generation, vec![component("etcd", unit)]);
        install(&paths, &manifest);
        activate(&paths, &manifest, &release_name(&manifest)).unwrap();
        assert_eq!(probe(&paths, &manifest).unwrap().linked.len(), usize::from(unit));
    }
    assert!(fs::symlink_metadata(paths.units().join("castrum-etcd.service")).is_err());
}

#[test]
fn temporary_directories_are_ignored_and_cleaned_up() {
    let (_dir, paths) = node();
    let manifest = manifest(1, vec![component("etcd", true)]);
    let half = [
        temporary_sibling(&paths.store().join("etcd-0123456789ab")),
        temporary_sibling(&paths.config().join("etcd-0123456789ab")),
        temporary_sibling(&paths.releases().join("1-0123456789ab")),
    ];
    for path in &half {
        make_dir(&path.join("x")).unwrap();
    }
    let facts = probe(&paths, &manifest).unwrap();
    assert!(facts.stores.is_empty() && facts.configs.is_empty() && facts.releases.is_empty());
    clean_up(&paths).unwrap();
    assert!(half.iter().all(|path| !path.exists()));
    assert_eq!(fs::metadata(paths.state()).unwrap().mode() & 0o777, 0o711);
}

#[test]
fn dangling_active_link_means_no_active_release() {
    let (_dir, paths) = node();
    let manifest = manifest(1, vec![component("etcd", true)]);
    install(&paths, &manifest);
    let release = release_name(&manifest);
    activate(&paths, &manifest, &release).unwrap();
    remove_atomic(&paths.releases().join(&release)).unwrap();
    assert_eq!(probe(&paths, &manifest).unwrap().active, None);
}

#[test]
fn config_path_outside_the_tree_is_rejected() {
    let (dir, paths) = node();
    for bad in ["../../evil", "/evil"] {
        let mut component = component("etcd", true);
        component.config.insert(bad.into(), "x".into());
        assert!(configure(&paths, &component, "etcd-1", |_| Ok(())).is_err(), "{bad}");
    }
    assert!(!dir.path().join("opt/castrum/evil").exists() && !Path::new("/evil").exists());
    assert!(probe(&paths, &manifest(1, Vec::new())).unwrap().configs.is_empty());
}

#[test]
fn bootstrap_config_is_overwritten_only_inside_its_directory() {
    let (dir, paths) = node();
    let first = |path: &str, text: &str| ComponentManifest {
        bootstrap_config: BTreeMap::from([(path.to_owned(), text.to_owned())]),
        ..component("store", true)
    };
    for text in ["a", "a,b"] {
        write_bootstrap_config(&paths, &first("initial.env", text)).unwrap();
        let file = dir.path().join("var/lib/castrum/first/store/initial.env");
        assert_eq!(fs::read_to_string(file).unwrap(), text);
    }
    write_bootstrap_config(&paths, &first("../../state.json", "x")).unwrap_err();
}
