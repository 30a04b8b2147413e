//! Tests malicious and corrupt packages, such as ones that try to write outside their bundle.

use std::assert_matches;

use castrum_model::names::Digest;
use tar::EntryType;

use super::super::bundle;
use super::*;

async fn rejection_message(members: &[TarEntry]) -> String {
    let fixture = TestCache::new();
    let result = fixture.bundle_debs(&deb_spec(&["app"], &[]), &[("app", members.to_vec())]).await;
    assert!(fixture.leftovers().is_empty());
    let package = deb_of(members);
    let blobs = entries(&fixture.dir.path().join("cache/blobs"));
    assert_eq!(
        blobs,
        [fixture.cache.blob_path(&Digest::of(&package))],
        "the cache should contain only the package"
    );
    result.unwrap_err().to_string()
}

#[tokio::test]
async fn unsafe_tar_entries_are_rejected_with_their_path() {
    let fine = file("usr/bin/x", "x");
    let set_id = |mode| TarEntry { mode, ..fine.clone() };
    for (member, expected) in [
        (file("../../etc/passwd", "x"), "package `app` was rejected: `../../etc/passwd` contains `..`"),
        (file("usr/../../x", "x"), "package `app` was rejected: `usr/../../x` contains `..`"),
        (file("/etc/passwd", "x"), "package `app` was rejected: `/etc/passwd` is an absolute path"),
        (link("usr/x", "../../etc/shadow"), "package `app` was rejected: `usr/x` points outside the bundle"),
        (hard_link("usr/x", "/etc/shadow"), "package `app` was rejected: `usr/x` is an absolute path"),
        (
            hard_link("usr/x", "etc/shadow"),
            "package `app` was rejected: `usr/x` is a hard link to a file that does not precede it",
        ),
        (
            file(".runtime/abc/libc.so.6", "x"),
            "package `app` was rejected: `.runtime/abc/libc.so.6` is in the directory that Castrum reserves for libraries",
        ),
        (set_id(0o4755), "package `app` was rejected: `usr/bin/x` has a setuid or setgid bit"),
        (set_id(0o2755), "package `app` was rejected: `usr/bin/x` has a setuid or setgid bit"),
        (
            member(EntryType::Block, "dev/sda", 0o600),
            "package `app` was rejected: `dev/sda` is a device, a pipe or an unknown file type",
        ),
        (
            member(EntryType::Char, "dev/mem", 0o600),
            "package `app` was rejected: `dev/mem` is a device, a pipe or an unknown file type",
        ),
        (
            member(EntryType::Fifo, "run/pipe", 0o600),
            "package `app` was rejected: `run/pipe` is a device, a pipe or an unknown file type",
        ),
    ] {
        assert_eq!(rejection_message(&[file("usr/ok", "x"), member]).await, expected);
    }
}

#[tokio::test]
async fn package_entry_below_a_symlink_is_rejected() {
    let members =
        [link("usr/data", "/var/lib"), directory("var/lib"), file("var/lib/y", ""), file("usr/data/x", "")];
    assert_eq!(rejection_message(&members).await, "packages `app` and `app` conflict at `usr/data/x`");
}

#[tokio::test]
async fn symlink_loops_are_omitted() {
    let fixture = TestCache::new();
    let members = vec![file("usr/x", "x"), link("usr/a", "b"), link("usr/b", "a"), link("usr/c", "c/d")];
    let blob = fixture.bundle_debs(&deb_spec(&["app"], &[]), &[("app", members)]).await.unwrap();
    assert_eq!(fixture.listing(&blob), ["0755 usr/", "0644 usr/x: x"]);
}

#[tokio::test]
async fn symlink_lookup_is_limited_in_total_and_not_only_in_depth() {
    // Each link passes ten times through the previous one.
    let mut members = vec![link("0", ".")];
    members.extend((1..30).map(|level| link(&level.to_string(), &format!("{}/", level - 1).repeat(10))));
    let fixture = TestCache::new();
    let blob = fixture.bundle_debs(&deb_spec(&["app"], &[]), &[("app", members)]).await.unwrap();
    assert_eq!(fixture.listing(&blob).len(), 2);
}

#[tokio::test]
async fn oversized_tar_header_is_not_read_into_memory() {
    let name = TarEntry { bytes: vec![b'x'; 8 << 20], ..member(EntryType::GNULongName, "././@LongLink", 0) };
    let message = corrupt(&deb_of(&[file("usr/ok", "x"), name, file("x", "x")])).await;
    assert_eq!(message, "app: the headers of an entry are larger than 1 MiB");
}

#[tokio::test]
async fn file_conflict_error_names_both_packages() {
    let fixture = TestCache::new();
    let spec = deb_spec(&["a"], &[]);
    let one = vec![file("etc/x", "one"), file("etc/same", "same")];
    let other = vec![file("etc/same", "same"), file("etc/x", "two")];
    let error = fixture.bundle_debs(&spec, &[("a", one.clone()), ("b", other)]).await.unwrap_err();
    assert_eq!(error.to_string(), "packages `a` and `b` conflict at `etc/x`");
    assert!(error.hint().unwrap().contains("`drop`"));
    let mode = vec![TarEntry { mode: 0o600, ..file("etc/x", "one") }];
    assert!(fixture.bundle_debs(&spec, &[("a", one), ("b", mode)]).await.is_err());
}

async fn corrupt(bytes: &[u8]) -> String {
    let fixture = TestCache::new();
    let package = fixture.add_package("app", bytes);
    let result =
        bundle(&fixture.cache, &component("app"), &deb_spec(&["app"], &[]), &[package], &|_| ()).await;
    assert!(fixture.leftovers().is_empty());
    match result.unwrap_err() {
        ArtifactError::Corrupt { package, detail } => format!("{package}: {detail}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn corrupt_packages_are_rejected() {
    let intact = deb_of(&[file("usr/big", &"x".repeat(100_000)), file("usr/y", "y")]);
    assert_eq!(corrupt(b"not a package").await, "app: the file is not a Debian package");
    assert!(corrupt(&intact[..60_000]).await.starts_with("app: "));
    assert!(corrupt(&intact[..100]).await.starts_with("app: "));
    assert!(corrupt(b"").await.starts_with("app: "));
}

#[tokio::test]
async fn corrupt_tarballs_are_rejected() {
    let intact = tar_of(&[file("big", &"x".repeat(100_000))]);
    let compressed = zstd::encode_all(intact.as_slice(), 1).unwrap();
    for bytes in [&intact[..5_000], &compressed[..compressed.len() / 2], b"", b"\x1f\x8bnot gzip", b"text"] {
        let fixture = TestCache::new();
        fixture.add_package("tool", bytes);
        let url = "https://downloads.test/tool.tar".to_owned();
        let source = ResolvedSource::Archive(Archive::new(url, Digest::of(bytes)));
        let spec = ArtifactSpec::new(source);
        let result = bundle(&fixture.cache, &component("tool"), &spec, &[], &|_| ()).await;
        assert_matches!(&result, Err(ArtifactError::Corrupt { package, .. }) if package == "tool.tar");
    }
}
