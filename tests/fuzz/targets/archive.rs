//! Turns a package into a component bundle, and unpacks that as a node does.
//!
//! The first byte of the input selects its form:
//!
//! - `T`: a file such as a `.deb`, a `.conda` or a tar. The checksums of plain tar headers are repaired.
//! - `L`: a tar with one line `TYPEFLAG PATH TARGET` per entry, which yields more combinations of links.
//! - `E`: changes to the headers of this machine's `/bin/true`, which is then relocated.

#![no_main]

#[path = "../../../installer/artifacts/src"]
mod artifacts {
    pub mod elf;
    mod error;
    pub mod pack;
    mod paths;
    pub mod relocate;
    pub mod tree;
    pub mod unpack;

    use castrum_fuzz::digest_of;
    use error::ArtifactError;

    type Result<T, E = ArtifactError> = std::result::Result<T, E>;

    #[derive(Default)]
    pub struct Archive {
        strip: u32,
        files: std::collections::BTreeMap<String, String>,
        into: Option<String>,
        executable: Option<String>,
    }
}

#[path = "../../../node-agent/daemon/src"]
mod daemon {
    pub mod sync;

    pub mod actions {
        pub mod bundle;
    }

    pub mod host {
        pub mod files;

        mod accounts {
            pub type OwnerIds = (u32, u32);
        }
    }
}

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Cursor, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use artifacts::tree::{Filter, Node, Tree};
use artifacts::{Archive, elf, pack, relocate, unpack};
use castrum_fuzz::write_seeds;
use castrum_model::os::Architecture;
use daemon::{host, sync};
use tar::{Builder, EntryType, Header};

const LISTING: &str =
    "5 usr/bin\n0 usr/bin/a\n1 usr/bin/b usr/bin/a\n2 usr/lib/c ../bin/a\n2 usr/d/e ../..\n2 f usr/d\n";
/// The headers and the dynamic section of a small program lie within this many bytes of its start or its end.
const ELF_EDGE: usize = 4096;

static PROGRAM: LazyLock<Vec<u8>> = LazyLock::new(|| fs::read("/bin/true").unwrap());

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| match input {
    [b'T', file @ ..] => check_archive(&with_checksums(file)),
    [b'L', listing @ ..] => check_archive(&tar_of(listing)),
    [b'E', changes @ ..] => drop(relocated(changes)),
    _ => {}
});

fn seeds() -> Vec<Vec<u8>> {
    assert!(relocated(&[]), "the unchanged program must be relocated");
    let tar = tar_of(format!("{LISTING}0 {}", "long/".repeat(30)).as_bytes());
    let mut pax = Builder::new(Vec::new());
    pax.append_pax_extensions([("path", &b"a/b"[..]), ("size", &b"0"[..])]).unwrap();
    pax.append(Header::from_byte_slice(&tar[..512]), io::empty()).unwrap();

    let zstd = zstd::encode_all(tar.as_slice(), 1).unwrap();
    let mut conda = zip::ZipWriter::new(Cursor::new(Vec::new()));
    conda.start_file("pkg-a.tar.zst", zip::write::SimpleFileOptions::default()).unwrap();
    conda.write_all(&zstd).unwrap();
    let read = |encoder: &mut dyn io::Read| {
        let mut bytes = Vec::new();
        encoder.read_to_end(&mut bytes).map(|_| bytes).unwrap()
    };
    let deb = |data: &[u8]| {
        let members = format!(
            "!<arch>\n{:<48}{:<10}`\n2.0\n{:<48}{:<10}`\n",
            "debian-binary",
            4,
            "data.tar",
            data.len()
        );
        [members.as_bytes(), data].concat()
    };
    let files = [
        read(&mut flate2::read::GzEncoder::new(tar.as_slice(), flate2::Compression::fast())),
        read(&mut bzip2::read::BzEncoder::new(tar.as_slice(), bzip2::Compression::fast())),
        deb(&read(&mut liblzma::read::XzEncoder::new(tar.as_slice(), 0))),
        deb(&tar),
        conda.finish().unwrap().into_inner(),
        pax.into_inner().unwrap(),
        zstd,
        tar,
    ];
    let others = [
        format!("L{LISTING}0 .runtime/id/libc.so.6").into(),
        format!("L{LISTING}").into(),
        b"E\x18\0\0".into(),
    ];
    files.iter().map(|file| [b"T", file.as_slice()].concat()).chain(others).collect()
}

fn with_checksums(file: &[u8]) -> Vec<u8> {
    let mut file = file.to_vec();
    for start in 0..file.len().saturating_sub(511) {
        // A valid header of a sparse file (type `S`) could fill the temporary directory with zeros.
        if file[start + 257..].starts_with(b"ustar") && file[start + 156] != b'S' {
            let mut header = Header::from_byte_slice(&file[start..start + 512]).clone();
            header.set_cksum();
            file[start..start + 512].copy_from_slice(header.as_bytes());
        }
    }
    file
}

/// Writes the names without validation, which the `tar` crate would do.
fn tar_of(listing: &[u8]) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    let mut append = |kind: EntryType, path: &[u8], target: &[u8], content: &[u8]| {
        let mut header = pack::header(kind, 0o711, content.len() as u64).unwrap();
        io::copy(&mut path.take(100), &mut &mut header.as_old_mut().name[..]).unwrap();
        io::copy(&mut target.take(100), &mut &mut header.as_old_mut().linkname[..]).unwrap();
        header.set_cksum();
        builder.append(&header, content).unwrap();
    };
    for line in listing.split(|byte| *byte == b'\n') {
        let mut words = line.split(|byte| *byte == b' ');
        let (Some(&[flag]), Some(path)) = (words.next(), words.next()) else { continue };
        let kind = EntryType::new(flag);
        let target = words.next().unwrap_or_default();
        for (long, name) in [(EntryType::GNULongName, path), (EntryType::GNULongLink, target)] {
            if name.len() > 100 {
                append(long, b"long", b"", name);
            }
        }
        append(kind, path, target, if kind.is_file() { line } else { b"" });
    }
    builder.into_inner().unwrap()
}

fn check_archive(file: &[u8]) {
    // The node agent must be safe even from a bundle that Castrum did not pack.
    drop(unpack_on_node(&zstd::encode_all(file, 1).unwrap()));

    let download = tempfile::NamedTempFile::new().unwrap();
    fs::write(&download, file).unwrap();
    let mut tree = Tree::new(Filter::default(), tempfile::tempfile().unwrap());
    let added = if file.starts_with(b"!") {
        unpack::add_deb(&mut tree, "package", download.path())
    } else {
        unpack::add_archive(&mut tree, "package", download.path(), &Archive::default())
    };
    if added.and_then(|()| tree.check_parents_are_dirs()).is_err() {
        return;
    }
    let (nodes, spool) = tree.finish();
    let bundle = pack::write(&nodes, &spool, Vec::new(), &mut |_| Ok(())).unwrap();
    let sizes = nodes.iter().map(|(path, node)| {
        (path.into(), if let Node::File { content, .. } = node { Some(content.size) } else { None })
    });
    assert_eq!(
        unpack_on_node(&bundle).expect("a node must accept what Castrum packed"),
        sizes.collect::<Listing>()
    );
}

/// The paths in a directory, each with its size if it is a regular file.
type Listing = BTreeMap<PathBuf, Option<u64>>;

/// Unpacks a bundle, and checks that it neither changed nor links to anything outside its directories.
fn unpack_on_node(bundle: &[u8]) -> Result<Listing, daemon::actions::bundle::UnpackError> {
    let root = tempfile::tempdir().unwrap();
    // Nested, so that an escape by a few levels stays within the temporary directory.
    let node = root.path().join("a/b/c/d");
    let store = node.join("store");
    let runtimes = node.join("runtimes");
    fs::create_dir_all(&store).unwrap();
    fs::write(node.join("bundle"), bundle).unwrap();
    let modes = || store.ancestors().map(|dir| dir.metadata().unwrap().permissions()).collect::<Vec<_>>();
    let before = modes();

    let target = store.join("target");
    let unpacked = daemon::actions::bundle::unpack(&node.join("bundle"), &target, &runtimes);
    assert_eq!(modes(), before);
    let listing = unpacked.map(|()| list(&target));
    if runtimes.exists() {
        list(&runtimes);
    }
    for dir in [&target, &runtimes] {
        host::files::remove(dir).unwrap();
    }
    let left = list(root.path());
    assert_eq!(left.len(), 6, "only `a/b/c/d`, `bundle` and `store` may remain: {left:?}");
    listing
}

/// Lists `root`, checks its links and modes, and makes its directories accessible.
fn list(root: &Path) -> Listing {
    let mut listing = Listing::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        fs::set_permissions(&dir, Permissions::from_mode(0o700)).unwrap();
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            let metadata = path.symlink_metadata().unwrap();
            let inner = path.strip_prefix(root).unwrap();
            assert_eq!(metadata.permissions().mode() & 0o6000, 0, "{inner:?} is setuid or setgid");
            if let Ok(target) = path.read_link() {
                let ups = target.components().filter(|part| *part == Component::ParentDir).count();
                assert!(target.is_relative() && ups < inner.components().count(), "{inner:?} -> {target:?}");
                assert!(!path.canonicalize().is_ok_and(|real| !real.starts_with(root)), "{inner:?} escapes");
            }
            listing.insert(inner.to_owned(), metadata.is_file().then_some(metadata.len()));
            if metadata.is_dir() {
                dirs.push(path);
            }
        }
    }
    listing
}

/// Each change is an offset of two bytes and the new byte. Returns whether the program was accepted.
fn relocated(changes: &[u8]) -> bool {
    let mut program = PROGRAM.clone();
    for &[low, high, byte] in changes.as_chunks::<3>().0 {
        let offset = usize::from(u16::from_le_bytes([low, high])) % (2 * ELF_EDGE);
        let offset = if offset < ELF_EDGE { offset } else { program.len() + offset - 2 * ELF_EDGE };
        program[offset] = byte;
    }
    let mut tree = Tree::new(Filter::default(), tempfile::tempfile().unwrap());
    tree.begin("package");
    tree.add_file("bin/true".to_owned(), 0o755, program.as_slice()).unwrap();
    for library in ["libc.so.6", elf::loader(Architecture::HOST)] {
        tree.add_file(format!("{}/{library}", Architecture::HOST.library_dir()), 0o755, io::empty()).unwrap();
    }
    tree.needed_glibc();
    let accepted = relocate::relocate(&mut tree, Architecture::HOST).is_ok();
    assert!(tree.files().all(|(_, content, _)| content.size < 300 << 20), "the program grew without a limit");
    accepted
}
