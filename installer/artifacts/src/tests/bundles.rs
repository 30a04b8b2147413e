//! Tests the content and the reproducibility of bundles.

use std::collections::BTreeMap;
use std::process::Command;

use castrum_config::stack::FileSource;
use castrum_model::names::Digest;

use super::super::bundle;
use super::*;

fn library() -> Vec<TarEntry> {
    vec![
        directory("./"),
        directory("./lib/"),
        directory("./lib/x86/"),
        file("./lib/x86/libz.so.1.2", "library"),
        link("./lib/x86/libz.so.1", "libz.so.1.2"),
        directory("./usr/"),
        directory("./usr/share/"),
        directory("./usr/share/doc/"),
        file("./usr/share/doc/copyright", "long"),
    ]
}

fn program() -> Vec<TarEntry> {
    vec![
        directory("./usr"),
        directory("./usr/lib/x86"),
        link("./usr/lib/x86/libz.so", "/lib/x86/libz.so.1"),
        link("./usr/lib/x86/masked.service", "/dev/null"),
        link("./usr/lib/x86/lost.so", "nothing.so"),
        TarEntry { mode: 0o755, ..file("./usr/sbin/multi", "program") },
        hard_link("./usr/sbin/again", "./usr/sbin/multi"),
        member(tar::EntryType::Directory, "./var/lib/app", 0o700),
        file("./etc/app.conf", "a = 1\n"),
    ]
}

#[tokio::test]
async fn a_bundle_holds_the_files_of_all_packages_in_order() {
    let fixture = TestCache::new();
    let mut spec = deb_spec(&["app"], &[]);
    if let ResolvedSource::Deb(deb) = &mut spec.source {
        deb.links.insert("usr/sbin/app".into(), "multi".into());
    }
    let blob = fixture.bundle_debs(&spec, &[("app", program()), ("libz", library())]).await.unwrap();
    let expected = "\
0755 etc/
0644 etc/app.conf: a = 1

0755 usr/
0755 usr/lib/
0755 usr/lib/x86/
usr/lib/x86/libz.so -> libz.so.1
usr/lib/x86/libz.so.1 -> libz.so.1.2
0644 usr/lib/x86/libz.so.1.2: library
0755 usr/sbin/
0755 usr/sbin/again: program
usr/sbin/app -> multi
usr/sbin/multi = usr/sbin/again
0755 var/
0755 var/lib/
0700 var/lib/app/";
    assert_eq!(fixture.listing(&blob).join("\n"), expected);
    assert!(fixture.leftovers().is_empty());
}

#[tokio::test]
async fn same_files_give_the_same_bundle_regardless_of_entry_order_or_mtime() {
    let one = TestCache::new();
    let other = TestCache::new();
    let spec = deb_spec(&["app"], &[]);
    let mut shuffled: Vec<_> = program().into_iter().map(|member| TarEntry { mtime: 5, ..member }).collect();
    shuffled.swap(2, 8);
    let first = one.bundle_debs(&spec, &[("app", program())]).await.unwrap();
    let second = other.bundle_debs(&spec, &[("app", shuffled)]).await.unwrap();
    assert_eq!(first, second);
    let text = std::fs::read(one.cache.blob_path(&first.digest)).unwrap();
    assert_eq!((Digest::of(&text), text.len() as u64), (first.digest.clone(), first.size));
}

#[tokio::test]
async fn cached_bundle_is_reused_without_its_packages() {
    let one = TestCache::new();
    let spec = deb_spec(&["app"], &[]);
    let first = one.bundle_debs(&spec, &[("app", program())]).await.unwrap();
    // The package is deleted, so only the bundle cache can satisfy the next call.
    let package = one.add_package("app", &deb_of(&program()));
    std::fs::remove_file(one.cache.blob_path(&package.sha256)).unwrap();
    let again = bundle(&one.cache, &component("app"), &spec, std::slice::from_ref(&package), &|_| ()).await;
    assert_eq!(again.unwrap(), first);
    std::fs::remove_file(one.cache.blob_path(&first.digest)).unwrap();
    let gone = bundle(&one.cache, &component("app"), &spec, &[package], &|_| ()).await;
    assert!(matches!(gone, Err(ArtifactError::NotFetched { name }) if name == "app"));
}

#[tokio::test]
async fn keep_and_drop_patterns_select_the_paths_of_a_bundle() {
    let fixture = TestCache::new();
    let mut spec = deb_spec(&["app"], &[]);
    if let ResolvedSource::Deb(deb) = &mut spec.source {
        deb.keep = names(&["usr/sbin", "usr/lib/*/libz*"]);
        deb.drop = names(&["usr/sbin/again"]);
    }
    let blob = fixture.bundle_debs(&spec, &[("app", program()), ("libz", library())]).await.unwrap();
    let expected = "\
0755 usr/
0755 usr/lib/
0755 usr/lib/x86/
usr/lib/x86/libz.so -> libz.so.1
usr/lib/x86/libz.so.1 -> libz.so.1.2
0644 usr/lib/x86/libz.so.1.2: library
0755 usr/sbin/
0755 usr/sbin/multi: program";
    assert_eq!(fixture.listing(&blob).join("\n"), expected);
    if let ResolvedSource::Deb(deb) = &mut spec.source {
        deb.keep = names(&["opt"]);
    }
    let empty = fixture.bundle_debs(&spec, &[("app", program())]).await;
    assert!(matches!(empty, Err(ArtifactError::Empty { component }) if component == "app"));
}

#[tokio::test]
async fn invalid_declared_symlinks_are_rejected() {
    for (path, target, why) in [
        ("usr/sbin/app", "nothing", "has no target"),
        ("usr/sbin/multi", "again", "conflicts with a path"),
        ("../x", "multi", "contains `..`"),
        ("usr/sbin/app", "../../../etc/shadow", "points outside"),
        ("usr/sbin/multi/x", "../again", "not a directory"),
    ] {
        let fixture = TestCache::new();
        let mut spec = deb_spec(&["app"], &[]);
        if let ResolvedSource::Deb(deb) = &mut spec.source {
            deb.links.insert(path.into(), target.into());
        }
        let error = fixture.bundle_debs(&spec, &[("app", program())]).await.unwrap_err().to_string();
        assert!(error.contains(why), "{path} -> {target}: {error}");
    }
}

async fn unpacked(archive: &[u8], strip: u32) -> Vec<String> {
    let fixture = TestCache::new();
    let path = fixture.dir.path().join("tool-1.2.tar");
    std::fs::write(&path, archive).unwrap();
    let url = format!("file://{}", path.display());
    let source = ResolvedSource::Archive(Archive { strip, ..Archive::new(url, Digest::of(archive)) });
    let spec = ArtifactSpec::new(source);
    let specs = BTreeMap::from([(component("tool"), spec)]);
    Mirror::new(None).fetch(&fixture.cache, &specs, &BTreeMap::new(), &|_| ()).await.unwrap();
    let blob =
        bundle(&fixture.cache, &component("tool"), &specs[&component("tool")], &[], &|_| ()).await.unwrap();
    fixture.listing(&blob)
}

fn compressed(program: &str, bytes: &[u8]) -> Vec<u8> {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("in");
    std::fs::write(&path, bytes).unwrap();
    Command::new(program).arg("-c").arg(path).output().unwrap().stdout
}

#[tokio::test]
async fn plain_gzip_xz_and_zstd_tarballs_are_unpacked() {
    let plain = tar_of(&[directory("top/"), file("top/bin/tool", "x"), link("top/lib", "bin")]);
    let expected = ["0755 bin/", "0644 bin/tool: x", "lib -> bin"];
    assert_eq!(unpacked(&plain, 1).await, expected);
    assert_eq!(unpacked(&compressed("gzip", &plain), 1).await, expected);
    assert_eq!(unpacked(&compressed("xz", &plain), 1).await, expected);
    assert_eq!(unpacked(&zstd::encode_all(plain.as_slice(), 1).unwrap(), 1).await, expected);
}

#[tokio::test]
async fn file_source_in_the_stack_directory_is_bundled() {
    let fixture = TestCache::new();
    let file = FileSource { path: "hello.sh".into(), target: "bin/hello".into(), executable: true };
    let content = "#!/bin/sh\n".to_owned();
    let spec = ArtifactSpec::new(ResolvedSource::File(file, content));
    let blob = bundle(&fixture.cache, &component("hello"), &spec, &[], &|_| ()).await.unwrap();
    assert_eq!(fixture.listing(&blob), ["0755 bin/", "0755 bin/hello: #!/bin/sh\n"]);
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
