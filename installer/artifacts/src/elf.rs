//! Finds the libraries and the glibc version that a binary needs, without running it. Reads the ELF sections
//! `.dynamic` and `.gnu.version_r` (Linux Standard Base).

use std::io::{Read, Seek};

use castrum_model::os::Architecture;
use object::elf::{DT_NEEDED, DT_SONAME, FileHeader64, PT_INTERP};
use object::read::elf::{FileHeader as _, ProgramHeader as _};
use object::{Endianness, ReadCache};

/// A glibc version as (major, minor), such as 2.36.
pub(crate) type Version = (u32, u32);

/// The file name of glibc's dynamic loader.
pub(crate) const fn loader(architecture: Architecture) -> &'static str {
    match architecture {
        Architecture::Amd64 => "ld-linux-x86-64.so.2",
        Architecture::Arm64 => "ld-linux-aarch64.so.1",
    }
}

/// The libraries of Debian's `libc6` that programs link against.
pub(crate) const GLIBC_LIBRARIES: [&str; 12] = [
    loader(Architecture::Amd64),
    loader(Architecture::Arm64),
    "libanl.so.1",
    "libBrokenLocale.so.1",
    "libc.so.6",
    "libdl.so.2",
    "libm.so.6",
    "libmvec.so.1",
    "libpthread.so.0",
    "libresolv.so.2",
    "librt.so.1",
    "libutil.so.1",
];

/// How many required libraries or symbol versions are read per file; the rest is ignored. Only a hostile file has more.
const MAX_ENTRIES: usize = 4096;

/// The minimum glibc version that a file needs. `None` if the file is not 64-bit ELF or does not use glibc.
pub(crate) fn needed_libc(file: impl Read + Seek) -> Option<Version> {
    let data = &ReadCache::new(file);
    let header = FileHeader64::<Endianness>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    let sections = header.sections(endian, data).ok()?;
    let (libraries, link) = sections.gnu_verneed(endian, data).ok()??;
    let strings = sections.strings(endian, data, link).ok()?;
    let needs = libraries.flatten().flat_map(|(_, needs)| needs.flatten());
    needs.take(MAX_ENTRIES).filter_map(|need| version(need.name(endian, strings).ok()?)).max()
}

/// The shared libraries that a file needs. `None` if the file is not 64-bit ELF.
pub(crate) fn needed_libraries(file: impl Read + Seek) -> Option<Vec<String>> {
    let data = &ReadCache::new(file);
    let header = FileHeader64::<Endianness>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    let table = header.sections(endian, data).ok()?.dynamic_table(endian, data).ok()?;
    let needed = table.iter().filter(|entry| entry.tag == DT_NEEDED).take(MAX_ENTRIES);
    needed.map(|entry| Some(String::from_utf8_lossy(table.string(entry).ok()?).into_owned())).collect()
}

/// Whether a file is a program that needs a dynamic loader. Libraries that can also be run, such as glibc, do not count.
pub(crate) fn is_dynamic_program(file: impl Read + Seek) -> bool {
    let data = &ReadCache::new(file);
    let inspect = || {
        let header = FileHeader64::<Endianness>::parse(data).ok()?;
        let endian = header.endian().ok()?;
        let segments = header.program_headers(endian, data).ok()?;
        let table = header.sections(endian, data).ok()?.dynamic_table(endian, data).ok()?;
        let has_loader = segments.iter().any(|segment| segment.p_type(endian) == PT_INTERP);
        Some(has_loader && table.iter().all(|entry| entry.tag != DT_SONAME))
    };
    inspect().unwrap_or(false)
}

/// Parses a symbol version such as `GLIBC_2.34`.
fn version(name: &[u8]) -> Option<Version> {
    let mut parts = std::str::from_utf8(name).ok()?.strip_prefix("GLIBC_")?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
pub(crate) mod tests {
    use object::elf::{SHT_GNU_VERNEED, SHT_STRTAB};

    use super::*;

    /// Builds a minimal ELF file that requires the symbol version `needs`.
    pub(crate) fn minimal_elf(needs: &str) -> Vec<u8> {
        let mut file = vec![0; 64 + 2 * 64];
        file[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
        let need = file.len() as u64;
        let strings = file.len() as u64 + 32;
        let mut put = |at: usize, bytes: &[u8]| file[at..at + bytes.len()].copy_from_slice(bytes);
        put(0x28, &64_u64.to_le_bytes());
        put(0x3a, &64_u16.to_le_bytes());
        put(0x3c, &2_u16.to_le_bytes());
        put(0x3e, &1_u16.to_le_bytes());
        put(64 + 4, &SHT_GNU_VERNEED.0.to_le_bytes());
        put(64 + 0x20, &32_u64.to_le_bytes());
        put(64 + 0x18, &need.to_le_bytes());
        put(64 + 0x28, &1_u32.to_le_bytes());
        put(64 + 0x2c, &1_u32.to_le_bytes());
        put(128 + 4, &SHT_STRTAB.0.to_le_bytes());
        put(128 + 0x18, &strings.to_le_bytes());
        put(128 + 0x20, &32_u64.to_le_bytes());
        let mut entry = [0_u8; 32];
        entry[2] = 1;
        entry[8] = 16;
        file.extend_from_slice(&entry);
        file.extend_from_slice(needs.as_bytes());
        file.resize(file.len() + 32, 0);
        file
    }

    fn needed(file: &[u8]) -> Option<Version> {
        needed_libc(std::io::Cursor::new(file))
    }

    #[test]
    fn finds_the_newest_required_glibc_version() {
        assert_eq!(needed(&minimal_elf("GLIBC_2.38")), Some((2, 38)));
        assert_eq!(needed(&minimal_elf("GLIBC_2.2.5")), Some((2, 2)));
        assert_eq!(needed(&minimal_elf("OPENSSL_3.0")), None);
        assert_eq!(needed(b"#!/bin/sh\n"), None);
        let test_binary = std::fs::read(std::env::current_exe().expect("the path of the test binary"))
            .expect("a readable test binary");
        assert!(needed(&test_binary).is_some_and(|version| version >= (2, 14)), "{:?}", needed(&test_binary));
    }

    #[test]
    fn truncated_or_corrupt_elf_files_do_not_panic() {
        let intact = minimal_elf("GLIBC_2.38");
        for end in 0..intact.len() {
            let _ = needed(&intact[..end]);
        }
        for at in 0..intact.len() {
            let mut other = intact.clone();
            other[at] = 0xff;
            let _ = needed(&other);
        }
    }
}
