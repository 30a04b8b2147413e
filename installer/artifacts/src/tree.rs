//! The file tree of a bundle under construction: an index in memory, and the content in one anonymous
//! temporary file (the spool).
//!
//! Packages arrive in any order but a bundle is written in path order, so the content must be buffered. An
//! anonymous file needs no memory and disappears however the process ends.

use castrum_model::manifest::BUNDLE_RUNTIME_DIR;
use castrum_model::os::Architecture;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;

use super::elf::{Version, needed_libc, needed_libraries};
use super::{ArtifactError, Result, digest_of, paths};

/// Size limit of a bundle's uncompressed files. A larger one indicates an attack or a mistake.
const MAX_BYTES: u64 = 8 << 30;
const MAX_NODES: usize = 1_000_000;
const SETUID_OR_SETGID: u32 = 0o6000;
/// The kernel follows at most this many symlinks (`path_resolution(7)`).
const MAX_SYMLINKS: u32 = 40;

/// The directory, file or symlink at one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Node {
    Dir { mode: u32 },
    File { mode: u32, content: Content },
    Link { destination: String },
}

/// A byte range in the spool. Two paths with the same `id` are hard links to one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) id: u64,
    offset: u64,
    pub(crate) size: u64,
}

/// Selects the paths of a bundle: those under a `keep` pattern (all, if none) and under no `drop` pattern.
#[derive(Debug, Clone, Default)]
pub(crate) struct Filter {
    pub(crate) keep: Vec<String>,
    pub(crate) drop: Vec<String>,
}

impl Filter {
    fn includes(&self, path: &str) -> bool {
        let any = |patterns: &[String]| patterns.iter().any(|pattern| paths::matches_prefix(pattern, path));
        (self.keep.is_empty() || any(&self.keep)) && !any(&self.drop)
    }
}

/// Why an entry cannot be added to a tree.
#[derive(Debug)]
pub(crate) enum EntryError {
    /// The entry is forbidden. Holds the reason, such as "has a setuid or setgid bit".
    Rule(&'static str),
    /// The named package already added different content at this path.
    Conflict(String),
    Read(io::Error),
    /// The spool cannot be written or read.
    Spool(io::Error),
}

/// The merged files of several packages.
pub(crate) struct Tree {
    filter: Filter,
    is_layer: bool,
    packages: Vec<String>,
    /// The entry at each path, with the index in `packages` of the package that added it.
    nodes: BTreeMap<String, (Node, usize)>,
    /// All files of the current package, including filtered ones, because a hard link may refer to any of
    /// them.
    current: HashMap<String, (u32, Content)>,
    /// Directories that a package ships non-empty, even if the filter excludes all of their entries.
    parents: HashSet<String>,
    /// The entries directly in [`Architecture::library_dir`] by name, including filtered ones.
    libraries: HashMap<String, Node>,
    spool: Spool,
}

impl Tree {
    pub(crate) fn new(filter: Filter, spool: File) -> Self {
        let spool = Spool { file: spool, end: 0, next: 0, buffer: vec![0; 1 << 18] };
        let (nodes, current, parents, libraries) = Default::default();
        Self { filter, is_layer: false, packages: Vec::new(), nodes, current, parents, libraries, spool }
    }

    /// The tree of an image layer. Its symlinks may point into other layers. Setuid and setgid bits are cleared instead
    /// of rejected, because common dependencies have them.
    pub(crate) fn for_layer(filter: Filter, spool: File) -> Self {
        Self { is_layer: true, ..Self::new(filter, spool) }
    }

    /// Starts a new package. Entries added from now on are attributed to `package`.
    pub(crate) fn begin(&mut self, package: &str) {
        self.packages.push(package.to_owned());
        self.current.clear();
    }

    /// Whether the filter keeps `path`.
    pub(crate) fn includes(&self, path: &str) -> bool {
        self.filter.includes(path)
    }

    /// Whether any entry is under the `keep` pattern `pattern`.
    pub(crate) fn has_match(&self, pattern: &str) -> bool {
        self.nodes.keys().any(|path| paths::matches_prefix(pattern, path))
    }

    pub(crate) fn add_dir(&mut self, path: String, mode: u32) -> Result<(), EntryError> {
        self.insert(path, Node::Dir { mode: mode & 0o1777 })
    }

    /// Spools `bytes`, adds the file unless the filter excludes it, and returns its size either way.
    pub(crate) fn add_file(&mut self, path: String, mode: u32, bytes: impl Read) -> Result<u64, EntryError> {
        let content = self.spool.append(bytes)?;
        self.current.insert(path.clone(), (mode, content));
        self.insert(path, Node::File { mode: mode & 0o7777, content })?;
        Ok(content.size)
    }

    pub(crate) fn add_hard_link(&mut self, path: String, target: &str) -> Result<(), EntryError> {
        let found = self.current.get(target).copied();
        let (mode, content) =
            found.ok_or(EntryError::Rule("is a hard link to a file that does not precede it"))?;
        self.current.insert(path.clone(), (mode, content));
        self.insert(path, Node::File { mode: mode & 0o7777, content })
    }

    pub(crate) fn add_link(&mut self, path: String, destination: String) -> Result<(), EntryError> {
        self.insert(path, Node::Link { destination })
    }

    fn insert(&mut self, path: String, mut node: Node) -> Result<(), EntryError> {
        // The bundles of a node share this directory, so a package could replace the libraries of another component.
        if paths::matches_prefix(BUNDLE_RUNTIME_DIR, &path) {
            return Err(EntryError::Rule("is in the directory that Castrum reserves for libraries"));
        }

        self.parents.insert(paths::parent(&path).to_owned());
        let library_dirs = Architecture::ALL.map(Architecture::library_dir);
        if let Some((dir, name)) = path.rsplit_once('/')
            && library_dirs.contains(&dir.trim_prefix("usr/"))
        {
            self.libraries.insert(name.to_owned(), node.clone());
        }
        // Entries that the filter excludes take memory too.
        if self.parents.len().max(self.current.len()).max(self.libraries.len()) > MAX_NODES {
            return Err(EntryError::Rule(TOO_LARGE));
        }

        if !self.filter.includes(&path) {
            return Ok(());
        }
        if let Node::File { mode, .. } = &mut node
            && *mode & SETUID_OR_SETGID != 0
        {
            if !self.is_layer {
                return Err(EntryError::Rule("has a setuid or setgid bit"));
            }
            *mode &= !SETUID_OR_SETGID;
        }

        let origin = self.packages.len().saturating_sub(1);
        let Some((existing, first)) = self.nodes.get(&path) else {
            self.nodes.insert(path, (node, origin));
            return if self.nodes.len() > MAX_NODES { Err(EntryError::Rule(TOO_LARGE)) } else { Ok(()) };
        };
        if self.same(existing, &node).map_err(EntryError::Spool)? {
            return Ok(());
        }
        Err(EntryError::Conflict(self.packages[*first].clone()))
    }

    fn same(&self, one: &Node, other: &Node) -> io::Result<bool> {
        match (one, other) {
            (Node::Dir { .. }, Node::Dir { .. }) => Ok(true),
            (Node::File { mode: one_mode, content: one }, Node::File { mode, content }) => Ok(one_mode
                == mode
                && digest_of(&mut self.read(*one))? == digest_of(&mut self.read(*content))?),
            _ => Ok(one == other),
        }
    }

    /// The path, the content and the package of each regular file.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&str, Content, &str)> {
        self.nodes.iter().filter_map(|(path, (node, origin))| match node {
            Node::File { content, .. } => Some((path.as_str(), *content, self.packages[*origin].as_str())),
            Node::Dir { .. } | Node::Link { .. } => None,
        })
    }

    pub(crate) fn read(&self, content: Content) -> SpoolReader<'_> {
        self.spool.reader(content)
    }

    /// The shared library `name` of any package, even if the filter excludes it.
    pub(crate) fn library(&self, name: &str) -> Option<Content> {
        let mut node = self.libraries.get(name)?;
        for _ in 0..MAX_SYMLINKS {
            match node {
                Node::File { content, .. } => return Some(*content),
                Node::Link { destination } => node = self.libraries.get(destination.rsplit('/').next()?)?,
                Node::Dir { .. } => break,
            }
        }
        None
    }

    /// Adds the result of [`Tree::library`] at `path`, regardless of the filter.
    pub(crate) fn add_library(&mut self, path: String, content: Content) {
        self.nodes.insert(path, (Node::File { mode: 0o755, content }, 0));
    }

    /// Gives every file with the content `old` the content `bytes`.
    pub(crate) fn replace_content(&mut self, old: Content, bytes: &[u8]) -> io::Result<()> {
        let new = self.spool.append(bytes).map_err(|error| match error {
            EntryError::Read(error) | EntryError::Spool(error) => error,
            EntryError::Rule(_) | EntryError::Conflict(_) => io::ErrorKind::FileTooLarge.into(),
        })?;
        for (node, _) in self.nodes.values_mut() {
            if let Node::File { content, .. } = node
                && *content == old
            {
                *content = new;
            }
        }
        Ok(())
    }

    /// Returns the newest glibc version that a file needs. Preflight compares it with each node's.
    pub(crate) fn needed_glibc(&self) -> Option<Version> {
        self.files().filter_map(|(_, content, _)| needed_libc(self.read(content))).max()
    }

    /// Checks that every shared library that a file needs is in the tree, or is one of `host_libraries`.
    pub(crate) fn check_libraries(&self, host_libraries: &[&str]) -> Result<()> {
        let present = self.nodes.iter().filter(|(_, (node, _))| !is_dir(node) && !self.is_dangling(node));
        let names = present.filter_map(|(path, _)| path.rsplit('/').next());
        let available: HashSet<&str> = names.chain(host_libraries.iter().copied()).collect();
        for (path, content, package) in self.files() {
            let needed = needed_libraries(self.read(content)).unwrap_or_default();
            if let Some(library) = needed.into_iter().find(|library| !available.contains(library.as_str())) {
                let package = package.to_owned();
                let path = path.to_owned();
                return Err(ArtifactError::MissingLibrary { package, path, library });
            }
        }
        Ok(())
    }

    /// Checks that no path lies below a symlink or a file.
    pub(crate) fn check_parents_are_dirs(&self) -> Result<()> {
        for (path, (_, origin)) in &self.nodes {
            if let Some((_, ancestor_origin)) = self.non_dir_ancestor(path) {
                let first = self.packages[*ancestor_origin].clone();
                let second = self.packages[*origin].clone();
                return Err(ArtifactError::Conflict { path: path.clone(), first, second });
            }
        }
        Ok(())
    }

    fn non_dir_ancestor(&self, path: &str) -> Option<&(Node, usize)> {
        paths::ancestors(path).filter_map(|ancestor| self.nodes.get(ancestor)).find(|(node, _)| !is_dir(node))
    }

    /// Adds a symlink that the stack declares. Fails if `path` is taken or `target` is not in the bundle.
    pub(crate) fn add_declared_link(&mut self, path: &str, target: &str) -> Result<(), &'static str> {
        let path = paths::normalize_entry_path(path.as_bytes(), 0)?.ok_or("is the bundle root")?;
        let destination = paths::destination(&path, target)?;
        let path = if self.is_layer { paths::merged_usr(&path) } else { path };
        if self.nodes.contains_key(&path) {
            return Err("conflicts with a path from a package");
        }
        if self.non_dir_ancestor(&path).is_some() {
            return Err("has a parent that is not a directory");
        }
        self.nodes.insert(path, (Node::Link { destination: destination.clone() }, 0));
        if self.is_layer || self.exists(&destination) { Ok(()) } else { Err("has no target in the bundle") }
    }

    /// Returns the entries to write in path order, without dangling symlinks and with all required parent
    /// directories.
    pub(crate) fn finish(mut self) -> (BTreeMap<String, Node>, Spool) {
        if !self.is_layer {
            self.remove_dangling_links();
        }
        let Self { nodes, parents, spool, .. } = self;
        let (dirs, mut entries): (BTreeMap<_, _>, BTreeMap<_, _>) =
            nodes.into_iter().map(|(path, (node, _))| (path, node)).partition(|(_, node)| is_dir(node));
        // Keeps directories that a package ships empty. Other directories stay only if they still have
        // content.
        let bare = dirs.keys().filter(|path| !parents.contains(*path));
        let mut needed: BTreeSet<String> = bare.cloned().collect();
        for path in entries.keys().chain(&needed.clone()) {
            needed.extend(paths::ancestors(path).map(str::to_owned));
        }
        for path in needed {
            let dir = dirs.get(&path).cloned().unwrap_or(Node::Dir { mode: 0o755 });
            entries.insert(path, dir);
        }
        (entries, spool)
    }

    /// Removes dangling symlinks. Repeats until none is left, because one removal can break another symlink.
    fn remove_dangling_links(&mut self) {
        loop {
            let dangling = self.nodes.iter().filter(|(_, (node, _))| self.is_dangling(node));
            let dangling: Vec<String> = dangling.map(|(path, _)| path.clone()).collect();
            if dangling.is_empty() {
                return;
            }
            for path in &dangling {
                tracing::debug!(path, "omitting a dangling symlink from the bundle");
                self.nodes.remove(path);
            }
        }
    }

    fn is_dangling(&self, node: &Node) -> bool {
        matches!(node, Node::Link { destination } if !self.exists(destination))
    }

    fn has_children(&self, path: &str) -> bool {
        let prefix = format!("{path}/");
        self.nodes.range(prefix.clone()..).next().is_some_and(|(next, _)| next.starts_with(&prefix))
    }

    /// Whether `path` exists, following symlinks as the kernel would with the bundle as the root directory.
    fn exists(&self, path: &str) -> bool {
        self.canonicalize(path, &mut 0)
            .is_some_and(|real| real.is_empty() || self.nodes.contains_key(&real) || self.has_children(&real))
    }

    /// `followed` counts the symlinks of the whole lookup. A limit on their nesting alone would allow exponential work.
    fn canonicalize(&self, path: &str, followed: &mut u32) -> Option<String> {
        if *followed > MAX_SYMLINKS {
            return None;
        }
        let mut real = String::new();
        for part in path.split('/').filter(|part| !part.is_empty()) {
            let next = if real.is_empty() { part.to_owned() } else { format!("{real}/{part}") };
            real = match self.nodes.get(&next) {
                Some((Node::Link { destination }, _)) => {
                    *followed += 1;
                    self.canonicalize(destination, followed)?
                }
                _ => next,
            };
        }
        Some(real)
    }
}

const TOO_LARGE: &str = "exceeds the size or file count limit of a bundle";

fn is_dir(node: &Node) -> bool {
    matches!(node, Node::Dir { .. })
}

/// A temporary file that holds the concatenated content of all files.
pub(crate) struct Spool {
    file: File,
    end: u64,
    next: u64,
    buffer: Vec<u8>,
}

impl Spool {
    fn append(&mut self, mut bytes: impl Read) -> Result<Content, EntryError> {
        let id = self.next;
        let offset = self.end;
        self.next += 1;
        loop {
            let count = match bytes.read(&mut self.buffer) {
                Ok(0) => return Ok(Content { id, offset, size: self.end - offset }),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(EntryError::Read(error)),
            };
            self.file.write_all(&self.buffer[..count]).map_err(EntryError::Spool)?;
            self.end += count as u64;
            if self.end > MAX_BYTES {
                return Err(EntryError::Rule(TOO_LARGE));
            }
        }
    }

    pub(crate) fn reader(&self, content: Content) -> SpoolReader<'_> {
        SpoolReader { file: &self.file, content, position: 0 }
    }
}

/// Reads one file's bytes out of the spool.
pub(crate) struct SpoolReader<'a> {
    file: &'a File,
    content: Content,
    position: u64,
}

impl Read for SpoolReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.content.size.saturating_sub(self.position);
        let most = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
        let count =
            self.file.read_at(&mut buffer[..most], self.content.offset.saturating_add(self.position))?;
        if count == 0 && most > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for SpoolReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(delta) => self.content.size.checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
