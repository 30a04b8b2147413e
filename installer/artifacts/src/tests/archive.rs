//! Tests resolving and fetching with the real apt against a package archive in a local directory.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use super::super::{Apt, ListFreshness, Progress, fetch, resolve};
use super::*;

/// A package archive in a temporary directory, and an `Apt` that uses only this archive.
struct Archive {
    fixture: TestCache,
    apt: Apt,
    options: Vec<(&'static str, String)>,
}

/// A package's name, version and extra control paragraph lines.
type Entry = (&'static str, &'static str, &'static str);

impl Archive {
    fn new(entries: &[Entry]) -> Self {
        Self::with_trust(entries, "[trusted=yes]")
    }

    fn with_trust(entries: &[Entry], trust: &str) -> Self {
        let fixture = TestCache::new();
        let root = fixture.dir.path();
        let mut list = String::new();
        fs::create_dir_all(root.join("archive")).unwrap();
        fs::create_dir_all(root.join("lists/partial")).unwrap();
        for (name, version, more) in entries {
            let bytes = deb_of(&[file(&format!("usr/bin/{name}"), version)]);
            let file = format!("{name}_{}_all.deb", version.replace(':', "."));
            fs::write(root.join("archive").join(&file), &bytes).unwrap();
            let (digest, size) = (Digest::of(&bytes), bytes.len());
            let head = format!("Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: x\n");
            write!(
                list,
                "{head}{more}Filename: ./{file}\nSize: {size}\nSHA256: {digest}\nDescription: x\n\n"
            )
            .unwrap();
        }
        fs::write(root.join("archive/Packages"), list).unwrap();
        fs::write(
            root.join("sources.list"),
            format!("deb {trust} file:{} ./\n", root.join("archive").display()),
        )
        .unwrap();
        let at = |name: &str| root.join(name).display().to_string();
        let options = vec![
            ("Dir::Etc::sourcelist", at("sources.list")),
            ("Dir::Etc::sourceparts", "/dev/null".to_owned()),
            ("Dir::Etc::preferences", "/dev/null".to_owned()),
            ("Dir::Etc::preferencesparts", "/dev/null".to_owned()),
            ("Dir::State::lists", at("lists/")),
        ];
        let apt = options.iter().fold(Apt::default(), |apt, (item, value)| apt.with_option(item, value));
        let archive = Self { fixture, apt, options };
        archive.update();
        archive
    }

    /// Runs `apt-get update` for this archive, without the local machine's apt hooks.
    fn update(&self) {
        let config = self.fixture.dir.path().join("apt.conf");
        fs::write(&config, "Dir::Etc::parts \"/dev/null\";\nDir::Etc::main \"/dev/null\";\n").unwrap();
        let mut command = Command::new("apt-get");
        command.env("APT_CONFIG", config).args(["-qq", "-o", "Acquire::AllowInsecureRepositories=true"]);
        command.args(["-o", "APT::Sandbox::User=root", "-o", "Dir::State::status=/dev/null"]);
        command.args(["-o", "Dir::Cache::pkgcache=", "-o", "Dir::Cache::srcpkgcache="]);
        for (item, value) in &self.options {
            command.arg("-o").arg(format!("{item}={value}"));
        }
        let status = command.arg("update").stderr(Stdio::null()).stdout(Stdio::null()).status().unwrap();
        assert!(status.success());
    }

    async fn resolve(&self, spec: &ArtifactSpec) -> Result<Vec<LockedPackage>, ArtifactError> {
        let specs = BTreeMap::from([(component("app"), spec.clone())]);
        Ok(resolve(&self.apt, &self.fixture.cache, &specs, ListFreshness::Cached)
            .await?
            .remove(&component("app"))
            .unwrap())
    }

    async fn fetch(&self, packages: &[LockedPackage]) -> Result<(), ArtifactError> {
        let locked = BTreeMap::from([(component("app"), packages.to_vec())]);
        fetch(&self.apt, &self.fixture.cache, &BTreeMap::new(), &locked, &|_| ()).await
    }
}

const SMALL: [Entry; 4] = [
    ("app", "1:2.0-1+b1", "Depends: library (>= 1), base\nRecommends: extra\n"),
    ("library", "1.0~rc1", "Depends: base\n"),
    ("base", "1", "Depends: deeper\n"),
    ("deeper", "1", ""),
];

fn describe(packages: &[LockedPackage]) -> Vec<String> {
    packages
        .iter()
        .map(|package| format!("{} {} {}", package.name, package.version, package.architecture))
        .collect()
}

#[tokio::test]
async fn resolved_packages_are_downloaded_into_the_cache_only_once() {
    let archive = Archive::new(&SMALL);
    let packages = archive.resolve(&deb_spec(&["app"], &["base"])).await.unwrap();
    assert_eq!(describe(&packages), ["app 1:2.0-1+b1 all", "library 1.0~rc1 all"]);
    let updates = Mutex::new(Vec::new());
    let locked = BTreeMap::from([(component("app"), packages.clone())]);
    let listener = |progress: Progress| updates.lock().unwrap().push(progress);
    fetch(&archive.apt, &archive.fixture.cache, &BTreeMap::new(), &locked, &listener).await.unwrap();
    for package in &packages {
        let bytes = fs::read(archive.fixture.cache.blob_path(&package.sha256)).unwrap();
        assert_eq!((Digest::of(&bytes), bytes.len() as u64), (package.sha256.clone(), package.size));
        let last = updates
            .lock()
            .unwrap()
            .iter()
            .rfind(|progress| progress.artifact == package.name)
            .cloned()
            .unwrap();
        assert_eq!((last.done, last.total), (package.size, package.size));
    }
    assert!(archive.fixture.leftovers().is_empty());
    // Cached packages are not downloaded again.
    fs::remove_dir_all(archive.fixture.dir.path().join("archive")).unwrap();
    archive.fetch(&packages).await.unwrap();
}

#[tokio::test]
async fn layer_has_all_dependencies_except_those_that_it_excludes() {
    let archive = Archive::new(&[SMALL.as_slice(), &[("shell", "1", "Essential: yes\n")]].concat());
    for (without, count) in [(vec![], 4), (vec!["deeper"], 3), (vec!["base"], 2)] {
        let layer = serde_json::json!({ "deb": { "packages": ["app"], "without": without } });
        assert_eq!(archive.resolve(&images::layer_spec(layer)).await.unwrap().len(), count, "{without:?}");
    }
}

#[tokio::test]
async fn resolution_is_cached_until_the_package_lists_change() {
    let (archive, spec) = (Archive::new(&SMALL), deb_spec(&["deeper"], &[]));
    let root = archive.fixture.dir.path();
    let packages = archive.resolve(&spec).await.unwrap();
    // The solver would create its binary cache again.
    let binary_cache = root.join("cache/apt/pkgcache.bin");
    fs::remove_file(&binary_cache).unwrap();
    assert_eq!(archive.resolve(&spec).await.unwrap(), packages);
    assert!(!binary_cache.exists());

    let list = root.join("archive/Packages");
    fs::write(&list, fs::read_to_string(&list).unwrap().replace("Version: 1\n", "Version: 10\n")).unwrap();
    archive.update();
    assert_eq!(describe(&archive.resolve(&spec).await.unwrap()), ["deeper 10 all"]);
}

#[tokio::test]
async fn components_with_conflicting_packages_are_resolved_separately() {
    let archive = Archive::new(&[
        ("light", "1", "Conflicts: full\nDepends: shared\n"),
        ("full", "1", "Depends: shared\n"),
        ("shared", "1", ""),
    ]);
    let specs = BTreeMap::from([
        (component("one"), deb_spec(&["light"], &[])),
        (component("two"), deb_spec(&["full"], &[])),
    ]);
    let pinned = resolve(&archive.apt, &archive.fixture.cache, &specs, ListFreshness::Cached).await.unwrap();
    assert_eq!(describe(&pinned[&component("one")]), ["light 1 all", "shared 1 all"]);
    assert_eq!(describe(&pinned[&component("two")]), ["full 1 all", "shared 1 all"]);
    let error = archive.resolve(&deb_spec(&["light", "full"], &[])).await.unwrap_err();
    assert!(
        matches!(&error, ArtifactError::Unsatisfiable { packages, .. } if packages == "full light"),
        "{error:?}"
    );
}

#[tokio::test]
async fn unavailable_packages_are_reported_with_a_hint() {
    let archive = Archive::new(&SMALL);
    let error = archive.resolve(&deb_spec(&["nosuch"], &[])).await.unwrap_err();
    assert!(matches!(&error, ArtifactError::UnknownPackage { name } if name == "nosuch"), "{error:?}");
    assert!(error.hint().unwrap().contains("apt-get update"));

    let mut packages = archive.resolve(&deb_spec(&["app"], &["base"])).await.unwrap();
    packages[0].version = "0.9".to_owned();
    let error = archive.fetch(&packages).await.unwrap_err();
    assert_eq!(error.to_string(), "pinned package `app` 0.9 is no longer in the archive");
    assert!(error.hint().unwrap().contains("`castrum upgrade`"));

    fs::remove_dir_all(archive.fixture.dir.path().join("lists")).unwrap();
    let error = archive.resolve(&deb_spec(&["app"], &[])).await.unwrap_err();
    assert!(matches!(error, ArtifactError::NoPackageLists), "{error:?}");
    assert!(archive.fixture.leftovers().is_empty());
}

#[tokio::test]
async fn downloads_with_a_wrong_digest_are_not_cached() {
    let archive = Archive::new(&SMALL);
    let packages = archive.resolve(&deb_spec(&["app"], &["base"])).await.unwrap();
    let blobs = archive.fixture.dir.path().join("cache/blobs");

    let mut other = packages.clone();
    other[0].sha256 = Digest::of(b"other");
    let error = archive.fetch(&other[..1]).await.unwrap_err();
    assert!(matches!(&error, ArtifactError::WrongDigest { name, .. } if name == "app"), "{error:?}");
    assert!(entries(&blobs).is_empty());

    let path = archive.fixture.dir.path().join("archive/app_1.2.0-1+b1_all.deb");
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    let error = archive.fetch(&packages[..1]).await.unwrap_err();
    let known = matches!(error, ArtifactError::StaleLists { .. } | ArtifactError::WrongDigest { .. });
    assert!(known, "{error:?}");
    assert!(entries(&blobs).is_empty());
    assert!(archive.fixture.leftovers().is_empty());
}

#[tokio::test]
async fn unauthenticated_packages_are_not_fetched() {
    let archive = Archive::with_trust(&SMALL, "");
    let packages = archive.resolve(&deb_spec(&["deeper"], &[])).await.unwrap();
    let error = archive.fetch(&packages).await.unwrap_err();
    assert!(matches!(error, ArtifactError::Unauthenticated { .. }), "{error:?}");
    assert!(entries(&archive.fixture.dir.path().join("cache/blobs")).is_empty());
}
