//! Makes a bundle independent of the host's libraries.
//!
//! The bundle gets a *runtime*: the directory `runtime/ID`, with glibc's dynamic loader and every library that the bundle's
//! files need. `ID` is a digest of the content. The node agent links the directory to `/opt/castrum/runtime/ID`, and each
//! program is patched to use the loader and the libraries there, as `patchelf` would do.
//!
//! The path is absolute and not `$ORIGIN`, because the loader's path must be, and because programs get copied: runc runs a
//! copy of itself from memory.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io::{self, Cursor, Read as _};

use castrum_model::manifest::{BUNDLE_RUNTIME_DIR, RUNTIME_DIR};
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use elb::{DynamicTag, Elf, ElfPatcher, SectionKind, SegmentKind};

use super::elf::{is_dynamic_program, loader, needed_libraries};
use super::tree::{Content, Tree};
use super::{ArtifactError, Result, digest_of};

/// The largest page size that a kernel may use.
const fn page_size(architecture: Architecture) -> u64 {
    match architecture {
        Architecture::Amd64 => 4096,
        Architecture::Arm64 => 65_536,
    }
}

/// The libraries that glibc, or a plugin of the host such as an NSS module, may load at run time. The host's copies would
/// not match the bundle's glibc.
const LOADED_ON_DEMAND: [&str; 6] =
    ["libdl.so.2", "libgcc_s.so.1", "libm.so.6", "libpthread.so.0", "libresolv.so.2", "librt.so.1"];

/// By how many bytes a program may be larger in memory than on disk. Patching pads the file to its size in memory.
const MAX_GROWTH: u64 = 256 << 20;
/// The end of the largest address space of a Linux process.
const MAX_ADDRESS: u64 = 1 << 56;

/// Adds a runtime to `tree` and patches its programs. Does nothing if no file needs a library.
pub(crate) fn relocate(tree: &mut Tree, architecture: Architecture) -> Result<()> {
    let libraries = needed_closure(tree, architecture)?;
    if libraries.is_empty() {
        return Ok(());
    }

    let spool_error = |source| ArtifactError::Spool { source };
    let digests = libraries.iter().map(|(name, content)| Ok((name, digest_of(&mut tree.read(*content))?.0)));
    let id = Digest::of_json(&digests.collect::<io::Result<Vec<_>>>().map_err(spool_error)?);
    let directory = format!("{RUNTIME_DIR}/{}", id.short());

    let programs = tree.files().filter(|(_, content, _)| is_dynamic_program(tree.read(*content)));
    let programs: Vec<_> = programs
        .map(|(path, content, package)| (content.id, (path.to_owned(), content, package.to_owned())))
        .collect();
    // Hard links share an `id`, and are patched once.
    for (path, content, package) in BTreeMap::from_iter(programs).into_values() {
        let mut bytes = Vec::new();
        tree.read(content).read_to_end(&mut bytes).map_err(spool_error)?;
        let failed =
            |error| ArtifactError::Corrupt { package, detail: format!("failed to patch `{path}`: {error}") };
        tree.replace_content(content, &patch(bytes, &directory, architecture).map_err(failed)?)
            .map_err(spool_error)?;
    }

    for (name, content) in libraries {
        tree.add_library(format!("{BUNDLE_RUNTIME_DIR}/{}/{name}", id.short()), content);
    }
    Ok(())
}

/// The libraries that the files of `tree` need, directly or through other libraries, by name.
fn needed_closure(tree: &Tree, architecture: Architecture) -> Result<BTreeMap<String, Content>> {
    let mut found = BTreeMap::new();
    for (path, content, package) in tree.files() {
        let mut waiting = needed_libraries(tree.read(content)).unwrap_or_default();
        while let Some(library) = waiting.pop() {
            let Some(content) = tree.library(&library) else {
                let package = package.to_owned();
                let path = path.to_owned();
                return Err(ArtifactError::MissingLibrary { package, path, library });
            };
            if found.insert(library, content).is_none() {
                waiting.extend(needed_libraries(tree.read(content)).unwrap_or_default());
            }
        }
    }
    if !found.is_empty() {
        let names = LOADED_ON_DEMAND.into_iter().chain([loader(architecture)]);
        found.extend(names.filter_map(|name| Some((name.to_owned(), tree.library(name)?))));
    }
    Ok(found)
}

/// Makes `program` use the loader and the libraries in `directory`.
fn patch(program: Vec<u8>, directory: &str, architecture: Architecture) -> Result<Vec<u8>, elb::Error> {
    let text = |text: String| CString::new(text).expect("a directory name has no NUL");
    let mut file = Cursor::new(program);
    let elf = Elf::read_unchecked(&mut file, page_size(architecture))?;
    check_bounds(&elf, file.get_ref().len() as u64)?;
    elf.check()?;
    let mut patcher = ElfPatcher::new(elf, file);
    patcher.set_interpreter(&text(format!("{directory}/{}", loader(architecture))))?;
    // Unlike `RUNPATH`, `RPATH` also applies to the dependencies of libraries and plugins.
    patcher.remove_dynamic_tag(DynamicTag::Runpath)?;
    patcher.set_dynamic_tag(DynamicTag::Rpath, text(directory.to_owned()).as_c_str())?;
    let mut file = patcher.finish()?;
    move_program_headers(&mut file, page_size(architecture))?;
    Ok(file.into_inner())
}

/// Checks the offsets, sizes and indexes in the headers. `elb` allocates, seeks and indexes by them without a check.
fn check_bounds(elf: &Elf, file_size: u64) -> Result<(), elb::Error> {
    let ends_by = |start: u64, size: u64, limit: u64| start.checked_add(size).is_some_and(|end| end <= limit);
    let sections_fit = elf.sections.iter().all(|section| {
        (section.kind == SectionKind::NoBits || ends_by(section.offset, section.size, file_size))
            && ends_by(section.virtual_address, section.size, MAX_ADDRESS)
    });
    let segments_fit = elf.segments.iter().all(|segment| {
        ends_by(segment.offset, segment.file_size, file_size)
            && ends_by(segment.virtual_address, segment.memory_size, MAX_ADDRESS)
    });
    if !sections_fit || !segments_fit {
        return Err(malformed("a section or segment lies outside the file or the address space"));
    }
    let names = elf.sections.get(usize::from(elf.header.section_names_index));
    if names.is_none_or(|names| names.kind != SectionKind::StringTable) {
        return Err(malformed("the section names are missing"));
    }
    Ok(())
}

fn malformed(reason: &str) -> elb::Error {
    io::Error::other(reason).into()
}

/// Moves the program headers to an offset in the file that equals their offset in memory. Linux before 5.18 assumes that
/// the two are equal (commit 0da1d5002745), and the program crashes otherwise.
fn move_program_headers(file: &mut Cursor<Vec<u8>>, page_size: u64) -> Result<(), elb::Error> {
    let mut elf = Elf::read(file, page_size)?;
    let loaded = || elf.segments.iter().filter(|segment| segment.kind == SegmentKind::Loadable);
    let base = loaded().next().and_then(|first| first.virtual_address.checked_sub(first.offset));
    let base = base.ok_or_else(|| malformed("the first segment has no valid address"))?;
    let memory_end =
        loaded().map(|segment| segment.virtual_address + segment.memory_size).max().unwrap_or(base);
    let file_size = file.get_ref().len() as u64;
    let offset = (memory_end - base).max(file_size).next_multiple_of(page_size);
    if offset - file_size > MAX_GROWTH {
        return Err(malformed(&format!("the file would grow by more than {} MiB", MAX_GROWTH >> 20)));
    }
    // The patcher put the headers into a loadable segment of their own, so two segments start there.
    let current = std::mem::replace(&mut elf.header.program_header_offset, offset);
    for segment in elf.segments.iter_mut().filter(|segment| segment.offset == current) {
        segment.offset = offset;
        segment.virtual_address = base + offset;
        segment.physical_address = base + offset;
    }
    elf.segments.finish();
    elf.write(file)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use super::*;

    /// Patches `/bin/cat` after `change` has edited its headers, and returns the error.
    fn patch_error(change: impl FnOnce(&mut Elf)) -> String {
        let mut file = Cursor::new(fs::read("/bin/cat").unwrap());
        let mut elf = Elf::read(&mut file, page_size(Architecture::HOST)).unwrap();
        change(&mut elf);
        elf.write_unchecked(&mut file).unwrap();
        patch(file.into_inner(), "/runtime", Architecture::HOST).map(drop).unwrap_err().to_string()
    }

    #[test]
    fn sizes_in_the_headers_cannot_exhaust_memory() {
        let error = patch_error(|elf| elf.sections.last_mut().unwrap().size = 1 << 40);
        assert!(error.contains("outside the file"), "{error}");
        let error = patch_error(|elf| {
            let last = elf.segments.iter_mut().rfind(|segment| segment.kind == SegmentKind::Loadable);
            last.unwrap().memory_size = 1 << 40;
        });
        assert!(error.contains("would grow"), "{error}");
    }

    #[test]
    fn patched_program_loads_only_the_given_libraries_and_suits_old_kernels() {
        let dir = tempfile::tempdir().unwrap();
        let mapped = fs::read_to_string("/proc/self/maps").unwrap();
        for name in [loader(Architecture::HOST), "libc.so.6"] {
            let path = mapped.split_whitespace().find(|word| word.ends_with(name)).unwrap();
            fs::copy(path, dir.path().join(name)).unwrap();
        }
        let directory = dir.path().to_str().unwrap();
        let patched = patch(fs::read("/bin/cat").unwrap(), directory, Architecture::HOST).unwrap();

        let elf = Elf::read(&mut Cursor::new(&patched), page_size(Architecture::HOST)).unwrap();
        let first = |kind| elf.segments.iter().find(|segment| segment.kind == kind).unwrap();
        let base = first(SegmentKind::Loadable).virtual_address;
        assert_eq!(
            first(SegmentKind::ProgramHeader).virtual_address,
            base + elf.header.program_header_offset
        );

        // A child writes the program: another thread's fork could otherwise keep it open for writing.
        fs::write(dir.path().join("patched"), patched).unwrap();
        fs::set_permissions(dir.path().join("patched"), fs::Permissions::from_mode(0o755)).unwrap();
        let script = "cp patched cat && exec ./cat /proc/self/maps";
        let output = Command::new("sh").args(["-c", script]).current_dir(dir.path()).output().unwrap();
        let maps = String::from_utf8(output.stdout).unwrap();
        let libraries: Vec<&str> = maps.split_whitespace().filter(|word| word.contains(".so.")).collect();
        assert!(!libraries.is_empty() && libraries.iter().all(|path| path.starts_with(directory)), "{maps}");
    }
}
