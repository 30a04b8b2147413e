//! Which C library a program needs: read from the versions of symbols that an ELF file asks for (the section
//! `.gnu.version_r` of the Linux Standard Base), without running anything.

use std::io;

/// A version of the C library, as in 2.36.
pub(crate) type Version = (u32, u32);

const VERNEED: u32 = 0x6fff_fffe;
/// More entries than any program has; what claims more is not believed.
const MOST: usize = 4096;

/// Reads bytes of a file at an offset.
pub(crate) type ReadAt<'a> = &'a dyn Fn(u64, &mut [u8]) -> io::Result<()>;

/// The newest version of the C library that a file needs; `None` if it is no 64-bit ELF file, or needs none.
pub(crate) fn needed_libc(read: ReadAt<'_>) -> Option<Version> {
    let head = bytes::<64>(read, 0)?;
    if head[..6] != *b"\x7fELF\x02\x01" {
        return None;
    }
    let sections = Sections { read, offset: u64_at(&head, 0x28), size: u64::from(u16_at(&head, 0x3a)) };
    let count = u64::from(u16_at(&head, 0x3c));
    let section = (0..count).find_map(|at| sections.get(at).filter(|section| section.kind == VERNEED))?;
    let strings = sections.get(u64::from(section.link))?;
    let (mut newest, mut left) = (None, MOST);
    let mut file_at = section.offset;
    for _ in 0..(section.info as usize).min(MOST) {
        let file = bytes::<16>(read, file_at)?;
        let mut need_at = file_at.checked_add(u64::from(u32_at(&file, 8)))?;
        for _ in 0..u16_at(&file, 2) {
            left = left.checked_sub(1)?;
            let need = bytes::<16>(read, need_at)?;
            newest = newest.max(version(read, strings.offset.checked_add(u64::from(u32_at(&need, 8)))?));
            need_at = need_at.checked_add(u64::from(u32_at(&need, 12)))?;
        }
        file_at = file_at.checked_add(u64::from(u32_at(&file, 12)))?;
    }
    newest
}

struct Sections<'a> {
    read: ReadAt<'a>,
    offset: u64,
    size: u64,
}

struct Section {
    kind: u32,
    offset: u64,
    link: u32,
    info: u32,
}

impl Sections<'_> {
    fn get(&self, at: u64) -> Option<Section> {
        let head = bytes::<64>(self.read, self.offset.checked_add(at.checked_mul(self.size)?)?)?;
        let (kind, offset) = (u32_at(&head, 4), u64_at(&head, 0x18));
        Some(Section { kind, offset, link: u32_at(&head, 0x28), info: u32_at(&head, 0x2c) })
    }
}

/// The version that a name such as `GLIBC_2.34` stands for.
fn version(read: ReadAt<'_>, at: u64) -> Option<Version> {
    let name = bytes::<16>(read, at)?;
    let text = std::str::from_utf8(name.split(|byte| *byte == 0).next()?).ok()?;
    let mut parts = text.strip_prefix("GLIBC_")?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

fn bytes<const N: usize>(read: ReadAt<'_>, at: u64) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    read(at, &mut bytes).ok()?;
    Some(bytes)
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from(u16_at(bytes, at)) | u32::from(u16_at(bytes, at + 2)) << 16
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A file that asks for one version of the C library, as small as it can be.
    pub(crate) fn program(needs: &str) -> Vec<u8> {
        let mut file = vec![0; 64 + 2 * 64];
        file[..6].copy_from_slice(b"\x7fELF\x02\x01");
        let (need, strings) = (file.len() as u64, file.len() as u64 + 32);
        let mut put = |at: usize, bytes: &[u8]| file[at..at + bytes.len()].copy_from_slice(bytes);
        put(0x28, &64_u64.to_le_bytes());
        put(0x3a, &64_u16.to_le_bytes());
        put(0x3c, &2_u16.to_le_bytes());
        put(64 + 4, &VERNEED.to_le_bytes());
        put(64 + 0x18, &need.to_le_bytes());
        put(64 + 0x28, &1_u32.to_le_bytes());
        put(64 + 0x2c, &1_u32.to_le_bytes());
        put(128 + 0x18, &strings.to_le_bytes());
        let mut entry = [0_u8; 32];
        entry[2] = 1;
        entry[8] = 16;
        file.extend_from_slice(&entry);
        file.extend_from_slice(needs.as_bytes());
        file.resize(file.len() + 32, 0);
        file
    }

    fn needed(file: &[u8]) -> Option<Version> {
        needed_libc(&|at, out| {
            let at = usize::try_from(at).map_err(io::Error::other)?;
            let from = file.get(at..at.saturating_add(out.len())).ok_or(io::ErrorKind::UnexpectedEof)?;
            out.copy_from_slice(from);
            Ok(())
        })
    }

    #[test]
    fn the_newest_version_that_is_asked_for_is_found() {
        assert_eq!(needed(&program("GLIBC_2.38")), Some((2, 38)));
        assert_eq!(needed(&program("GLIBC_2.2.5")), Some((2, 2)));
        assert_eq!(needed(&program("OPENSSL_3.0")), None);
        assert_eq!(needed(b"#!/bin/sh\n"), None);
        let me = std::fs::read(std::env::current_exe().expect("this test")).expect("it can be read");
        assert!(needed(&me).is_some_and(|version| version >= (2, 14)), "{:?}", needed(&me));
    }

    #[test]
    fn a_torn_or_hostile_file_is_no_trouble() {
        let whole = program("GLIBC_2.38");
        for end in 0..whole.len() {
            let _ = needed(&whole[..end]);
        }
        for at in 0..whole.len() {
            let mut other = whole.clone();
            other[at] = 0xff;
            let _ = needed(&other);
        }
    }
}
