//! Tests taking packages from another Debian release in the same archive, with the real apt.

use std::fmt::Write as _;

use super::super::{Apt, ListFreshness, fetch, resolve};
use super::*;

/// An archive with several suites, and an `Apt` configured only for the nodes' release.
struct Suites {
    fixture: TestCache,
    apt: Apt,
}

impl Suites {
    fn new() -> Self {
        let fixture = TestCache::new();
        let at = |name: &str| fixture.dir.path().join(name).display().to_string();
        fs::write(at("sources.list"), format!("deb [trusted=yes] file:{} bookworm main\n", at("archive")))
            .unwrap();
        fs::create_dir_all(at("lists/partial")).unwrap();
        let options = [
            ("Dir::Etc::sourcelist", at("sources.list")),
            ("Dir::Etc::sourceparts", "/dev/null".to_owned()),
            ("Dir::Etc::preferences", "/dev/null".to_owned()),
            ("Dir::Etc::preferencesparts", "/dev/null".to_owned()),
            ("Dir::State::lists", at("lists/")),
            ("APT::Sandbox::User", "root".to_owned()),
        ];
        let apt = options.iter().fold(Apt::default(), |apt, (item, value)| apt.with_option(item, value));
        Self { fixture, apt }
    }

    fn publish(&self, suite: &str, packages: &[(&str, &str)]) {
        let archive = self.fixture.dir.path().join("archive");
        let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let (dir, mut list) = (archive.join("dists").join(suite), String::new());
        fs::create_dir_all(dir.join(format!("main/binary-{arch}"))).unwrap();
        for (name, version) in packages {
            let bytes = deb_of(&[file(&format!("usr/bin/{name}"), version)]);
            let path = format!("{name}_{version}_all.deb");
            fs::write(archive.join(&path), &bytes).unwrap();
            let (digest, size) = (Digest::of(&bytes), bytes.len());
            let head = format!("Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: x\n");
            write!(list, "{head}Filename: {path}\nSize: {size}\nSHA256: {digest}\nDescription: x\n\n")
                .unwrap();
        }
        let index = format!("main/binary-{arch}/Packages");
        let (digest, size) = (Digest::of(list.as_bytes()), list.len());
        let release = format!(
            "Suite: {suite}\nCodename: {suite}\nComponents: main\nArchitectures: {arch}\n\
             Date: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n {digest} {size} {index}\n"
        );
        fs::write(dir.join(index), list).unwrap();
        fs::write(dir.join("Release"), release).unwrap();
    }

    async fn pinned(&self, spec: &ArtifactSpec, lists: ListFreshness) -> Result<Vec<String>, ArtifactError> {
        let specs = BTreeMap::from([(component("app"), spec.clone())]);
        let pinned = resolve(&self.apt, &self.fixture.cache, &specs, lists).await?;
        let apt =
            self.apt.for_release(&self.fixture.cache, spec.release.as_deref(), ListFreshness::Cached).await?;
        fetch(&apt, &self.fixture.cache, &specs, &pinned, &|_| ()).await?;
        let packages = &pinned[&component("app")];
        let here = packages.iter().all(|package| self.fixture.cache.blob(&package.sha256).is_some());
        assert!(here, "{packages:?}");
        Ok(packages.iter().map(|package| format!("{} {}", package.name, package.version)).collect())
    }
}

fn spec_for_release(release: Option<&str>) -> ArtifactSpec {
    let ArtifactSpec { source: ResolvedSource::Deb(deb), .. } = deb_spec(&["app", "tool"], &[]) else {
        unreachable!()
    };
    let also = BTreeMap::from([("trixie".to_owned(), names(&["more"]))]);
    let source = ResolvedSource::Deb(DebSource { also, ..deb });
    ArtifactSpec { release: release.map(str::to_owned), ..ArtifactSpec::new(source) }
}

#[tokio::test]
async fn packages_come_from_the_selected_debian_release() {
    let suites = Suites::new();
    suites.publish("bookworm", &[("app", "1"), ("tool", "1")]);
    suites.publish("trixie", &[("app", "2"), ("tool", "2"), ("more", "2")]);
    suites.apt.update(&suites.fixture.cache).await.unwrap();
    let pinned = |release, lists| {
        let (spec, suites) = (spec_for_release(release), &suites);
        async move { suites.pinned(&spec, lists).await }
    };
    assert_eq!(pinned(None, ListFreshness::Cached).await.unwrap(), ["app 1", "tool 1"]);
    assert_eq!(pinned(Some("bookworm"), ListFreshness::Cached).await.unwrap(), ["app 1", "tool 1"]);
    assert_eq!(pinned(Some("trixie"), ListFreshness::Cached).await.unwrap(), ["app 2", "more 2", "tool 2"]);
    suites.publish("trixie", &[("app", "3"), ("tool", "3"), ("more", "3")]);
    assert_eq!(pinned(Some("trixie"), ListFreshness::Cached).await.unwrap(), ["app 2", "more 2", "tool 2"]);
    assert_eq!(pinned(Some("trixie"), ListFreshness::Fresh).await.unwrap(), ["app 3", "more 3", "tool 3"]);
    let error = pinned(Some("nosuch"), ListFreshness::Cached).await.unwrap_err();
    assert!(matches!(&error, ArtifactError::NoRelease { release } if release == "nosuch"), "{error:?}");
    assert!(error.hint().unwrap().contains("`stack.release`"));
}

#[tokio::test]
async fn bundle_records_the_glibc_that_its_binaries_need() {
    let fixture = TestCache::new();
    let bytes = super::super::elf::tests::minimal_elf("GLIBC_2.38");
    let program = TarEntry { bytes, ..file("usr/bin/app", "") };
    let bundle = fixture.bundle_debs(&deb_spec(&["app"], &[]), &[("app", vec![program])]).await.unwrap();
    assert_eq!(crate::host_glibc(&fixture.cache, &bundle), Some((2, 38)));
    assert!(fixture.leftovers().is_empty());
}
