//! Tests the resolve, fetch and bundle steps against generated package archives and the machine's real
//! archive.

mod bundles;
mod hostile;
mod images;
mod killed;
mod mirror;
mod real;
mod signatures;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use castrum_config::stack::DebSource;
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, Digest};
use castrum_model::package::LockedPackage;
use tar::{Builder, EntryType, Header};
use tempfile::TempDir;

use super::{Archive, ArtifactError, ArtifactSpec, Cache, Mirror, ResolvedSource};

/// A tar entry of a test package. It is written without validation, so it can be malicious.
#[derive(Clone)]
struct TarEntry {
    path: String,
    kind: EntryType,
    mode: u32,
    target: String,
    bytes: Vec<u8>,
    mtime: u64,
}

fn member(kind: EntryType, path: &str, mode: u32) -> TarEntry {
    let path = path.to_owned();
    let target = String::new();
    let bytes = Vec::new();
    TarEntry { path, kind, mode, target, bytes, mtime: 1_700_000_000 }
}

fn directory(path: &str) -> TarEntry {
    member(EntryType::Directory, path, 0o755)
}

fn file(path: &str, bytes: &str) -> TarEntry {
    TarEntry { bytes: bytes.as_bytes().to_vec(), ..member(EntryType::Regular, path, 0o644) }
}

fn link(path: &str, target: &str) -> TarEntry {
    TarEntry { target: target.to_owned(), ..member(EntryType::Symlink, path, 0o777) }
}

fn hard_link(path: &str, target: &str) -> TarEntry {
    TarEntry { target: target.to_owned(), ..member(EntryType::Link, path, 0o644) }
}

fn tar_of(members: &[TarEntry]) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for member in members {
        let mut header = Header::new_gnu();
        // Writes the raw fields, because the `tar` crate rejects malicious paths.
        let raw = header.as_gnu_mut().unwrap();
        raw.name[..member.path.len()].copy_from_slice(member.path.as_bytes());
        raw.linkname[..member.target.len()].copy_from_slice(member.target.as_bytes());
        header.set_entry_type(member.kind);
        header.set_mode(member.mode);
        header.set_mtime(member.mtime);
        header.set_uid(1000);
        header.set_gid(1000);
        header.set_size(member.bytes.len() as u64);
        header.set_cksum();
        builder.append(&header, member.bytes.as_slice()).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Builds a Debian package that contains `members` (deb(5)).
fn deb_of(members: &[TarEntry]) -> Vec<u8> {
    let parts: [(&str, Vec<u8>); 3] = [
        ("debian-binary", b"2.0\n".to_vec()),
        ("control.tar", tar_of(&[file("./control", "Package: x\n")])),
        ("data.tar", tar_of(members)),
    ];
    let mut deb = b"!<arch>\n".to_vec();
    for (name, bytes) in parts {
        let head = format!("{name:<16}{:<12}{:<6}{:<6}{:<8}{:<10}`\n", 0, 0, 0, "100644", bytes.len());
        deb.extend_from_slice(head.as_bytes());
        deb.extend_from_slice(&bytes);
        if bytes.len() % 2 == 1 {
            deb.push(b'\n');
        }
    }
    deb
}

/// A cache in a temporary directory.
struct TestCache {
    dir: TempDir,
    cache: Cache,
}

impl TestCache {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let cache = Cache::open(dir.path().join("cache")).unwrap();
        Self { dir, cache }
    }

    /// Stores `bytes` in the cache as if they were a downloaded package called `name`.
    fn add_package(&self, name: &str, bytes: &[u8]) -> LockedPackage {
        let sha256 = Digest::of(bytes);
        fs::write(self.cache.blob_path(&sha256), bytes).unwrap();
        LockedPackage {
            name: name.to_owned(),
            version: "1".to_owned(),
            architecture: "all".to_owned(),
            sha256,
            size: bytes.len() as u64,
            path: None,
        }
    }

    async fn bundle_debs(
        &self,
        spec: &ArtifactSpec,
        debs: &[(&str, Vec<TarEntry>)],
    ) -> Result<Blob, ArtifactError> {
        let packages: Vec<_> =
            debs.iter().map(|(name, members)| self.add_package(name, &deb_of(members))).collect();
        super::bundle(&self.cache, &component("app"), spec, &packages, &|_| ()).await
    }

    /// The entries of the staging directory.
    fn leftovers(&self) -> Vec<PathBuf> {
        entries(&self.dir.path().join("cache/staging"))
    }

    fn listing(&self, blob: &Blob) -> Vec<String> {
        listing(&self.cache.blob_path(&blob.digest))
    }
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Lists a bundle's entries, one line each, for use in assertions.
fn listing(path: &Path) -> Vec<String> {
    let mut archive = tar::Archive::new(zstd::Decoder::new(File::open(path).unwrap()).unwrap());
    let mut lines = Vec::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let header = entry.header().clone();
        assert_eq!((header.mtime().unwrap(), header.uid().unwrap(), header.gid().unwrap()), (0, 0, 0));
        assert_eq!((header.username(), header.groupname()), (Ok(Some("root")), Ok(Some("root"))));
        let path = entry.path().unwrap().display().to_string();
        let mode = header.mode().unwrap();
        let target = entry.link_name().unwrap().map(|target| target.display().to_string());
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap_or_default();
        lines.push(match header.entry_type() {
            EntryType::Directory => format!("{mode:04o} {path}"),
            EntryType::Symlink => format!("{path} -> {}", target.unwrap()),
            EntryType::Link => format!("{path} = {}", target.unwrap()),
            _ => format!("{mode:04o} {path}: {text}"),
        });
    }
    lines
}

fn files_of(tar: impl std::io::Read) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(tar).entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().display().to_string();
        entry.read_to_end(files.entry(path).or_default()).unwrap();
    }
    files
}

fn component(name: &str) -> ComponentName {
    name.parse().unwrap()
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}

fn deb_spec(packages: &[&str], provided: &[&str]) -> ArtifactSpec {
    let source = DebSource {
        packages: names(packages),
        release: None,
        without: BTreeSet::new(),
        also: BTreeMap::new(),
        links: BTreeMap::new(),
        keep: BTreeSet::new(),
        drop: BTreeSet::new(),
    };
    ArtifactSpec { provided: names(provided), ..ArtifactSpec::new(ResolvedSource::Deb(source)) }
}
