//! Writes a bundle reproducibly: the same tree and the same zstd version produce the same bytes.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read, Write};

use tar::{Builder, EntryType, Header};

use super::paths;
use super::tree::{Node, Spool};

/// The zstd level. Higher levels cost more time and save little space.
pub(crate) const LEVEL: i32 = 3;

/// Writes `nodes` as a compressed tar. `on_progress` receives the number of file bytes written, and cancels
/// by returning an error.
pub(crate) fn write<W: Write>(
    nodes: &BTreeMap<String, Node>,
    spool: &Spool,
    out: W,
    on_progress: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<W> {
    write_tar(nodes, spool, zstd::Encoder::new(out, LEVEL)?, on_progress)?.finish()
}

/// Like [`write()`], but without compression.
pub(crate) fn write_tar<W: Write>(
    nodes: &BTreeMap<String, Node>,
    spool: &Spool,
    out: W,
    on_progress: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<W> {
    let mut builder = Builder::new(out);
    let mut written: HashMap<u64, &str> = HashMap::new();
    let mut done = 0;
    for (path, node) in nodes {
        match node {
            Node::Dir { mode } => {
                let mut header = header(EntryType::Directory, *mode, 0)?;
                builder.append_data(&mut header, format!("{path}/"), io::empty())?;
            }
            Node::Link { destination } => {
                let mut header = header(EntryType::Symlink, 0o777, 0)?;
                builder.append_link(&mut header, path, paths::relative(path, destination))?;
            }
            Node::File { mode, content } => {
                if let Some(first) = written.get(&content.id) {
                    let mut header = header(EntryType::Link, *mode, 0)?;
                    builder.append_link(&mut header, path, first)?;
                    continue;
                }

                let mut header = header(EntryType::Regular, *mode, content.size)?;
                let counted =
                    ProgressReader { inner: spool.reader(*content), done, on_progress: &mut *on_progress };
                builder.append_data(&mut header, path, counted)?;
                done += content.size;
                written.insert(content.id, path);
            }
        }
    }
    builder.into_inner()
}

/// The total number of file bytes that [`write()`] will report. Hard links count once.
pub(crate) fn total_bytes(nodes: &BTreeMap<String, Node>) -> u64 {
    let sizes = nodes.values().filter_map(|node| match node {
        Node::File { content, .. } => Some((content.id, content.size)),
        Node::Dir { .. } | Node::Link { .. } => None,
    });
    sizes.collect::<HashMap<_, _>>().values().sum()
}

pub(crate) fn header(kind: EntryType, mode: u32, size: u64) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_username("root")?;
    header.set_groupname("root")?;
    Ok(header)
}

struct ProgressReader<'a, R> {
    inner: R,
    done: u64,
    on_progress: &'a mut dyn FnMut(u64) -> io::Result<()>,
}

impl<R: Read> Read for ProgressReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.done += count as u64;
        (self.on_progress)(self.done)?;
        Ok(count)
    }
}
