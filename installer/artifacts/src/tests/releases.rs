//! Taking packages from another release of the same archive, with apt as it is.

use std::fmt::Write as _;

use super::super::{Apt, Lists, fetch, resolve};
use super::*;

/// An archive with suites, and an apt that knows only the nodes' own.
struct Suites {
    bench: Bench,
    apt: Apt,
}

impl Suites {
    fn new() -> Self {
        let bench = Bench::new();
        let at = |name: &str| bench.dir.path().join(name).display().to_string();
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
        Self { bench, apt }
    }

    fn publish(&self, suite: &str, packages: &[(&str, &str)]) {
        let archive = self.bench.dir.path().join("archive");
        let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let (folder, mut list) = (archive.join("dists").join(suite), String::new());
        fs::create_dir_all(folder.join(format!("main/binary-{arch}"))).unwrap();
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
        fs::write(folder.join(index), list).unwrap();
        fs::write(folder.join("Release"), release).unwrap();
    }

    async fn pinned(&self, order: &Order, lists: Lists) -> Result<Vec<String>, ArtifactError> {
        let orders = BTreeMap::from([(component("app"), order.clone())]);
        let pinned = resolve(&self.apt, &self.bench.cache, &orders, lists).await?;
        let apt = self.apt.of_release(&self.bench.cache, order.release.as_deref(), Lists::Held).await?;
        fetch(&apt, &self.bench.cache, &orders, &pinned, &|_| ()).await?;
        let packages = &pinned[&component("app")];
        let here = packages.iter().all(|package| self.bench.cache.blob(&package.sha256).is_some());
        assert!(here, "{packages:?}");
        Ok(packages.iter().map(|package| format!("{} {}", package.name, package.version)).collect())
    }
}

fn of_release(release: Option<&str>) -> Order {
    let Order { source: Source::Deb(deb), .. } = order(&["app", "tool"], &[]) else { unreachable!() };
    let (native, also) = (names(&["tool"]), BTreeMap::from([("trixie".to_owned(), names(&["more"]))]));
    let source = Source::Deb(DebSource { native, also, ..deb });
    Order { source, provided: names(&[]), content: String::new(), release: release.map(str::to_owned) }
}

#[tokio::test]
async fn packages_come_from_the_release_that_is_named_but_for_native_ones() {
    let suites = Suites::new();
    suites.publish("bookworm", &[("app", "1"), ("tool", "1")]);
    suites.publish("trixie", &[("app", "2"), ("tool", "2"), ("more", "2")]);
    suites.apt.update(&suites.bench.cache).await.unwrap();
    let pinned = |release, lists| {
        let (order, suites) = (of_release(release), &suites);
        async move { suites.pinned(&order, lists).await }
    };
    assert_eq!(pinned(None, Lists::Held).await.unwrap(), ["app 1", "tool 1"]);
    assert_eq!(pinned(Some("bookworm"), Lists::Held).await.unwrap(), ["app 1", "tool 1"]);
    assert_eq!(pinned(Some("trixie"), Lists::Held).await.unwrap(), ["app 2", "more 2", "tool 1"]);
    suites.publish("trixie", &[("app", "3"), ("tool", "3"), ("more", "3")]);
    assert_eq!(pinned(Some("trixie"), Lists::Held).await.unwrap(), ["app 2", "more 2", "tool 1"]);
    assert_eq!(pinned(Some("trixie"), Lists::Fresh).await.unwrap(), ["app 3", "more 3", "tool 1"]);
    let error = pinned(Some("nosuch"), Lists::Held).await.unwrap_err();
    assert!(matches!(&error, ArtifactError::NoRelease { release } if release == "nosuch"), "{error:?}");
    assert!(error.remedy().unwrap().contains("`stack.release`"));
}

#[tokio::test]
async fn what_needs_a_newer_c_library_than_nodes_have_is_refused() {
    let bench = Bench::new();
    let bundle = |needs: &str| {
        let bytes = super::super::elf::tests::program(needs);
        let program = Member { bytes, ..file("usr/bin/app", "") };
        let (order, bench) = (order(&["app"], &[]), &bench);
        async move { bench.bundle_debs(&order, &[("app", vec![program])]).await }
    };
    assert!(bundle("GLIBC_2.36").await.is_ok());
    let error = bundle("GLIBC_2.38").await.unwrap_err();
    let said = "`usr/bin/app` of `app` needs version 2.38 of the C library, and nodes have 2.36";
    assert_eq!(error.to_string(), said);
    assert!(error.remedy().unwrap().contains("name `app` under `native`"));
    assert!(bench.leftovers().is_empty());
}
