//! Values that are parsed from the world's file only when they are first used.

use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};

/// The place of a line in the world's file. A save replaces that file, so the open one keeps its content.
#[derive(Debug, Clone)]
pub(crate) struct Line {
    pub(crate) file: Arc<File>,
    /// The position and the length, in bytes.
    pub(crate) offset: u64,
    pub(crate) length: u32,
}

impl Line {
    pub(crate) fn read(&self) -> io::Result<String> {
        let mut bytes = vec![0; self.length as usize];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        String::from_utf8(bytes).map_err(io::Error::other)
    }
}

/// A value that one line of the world's file contains.
pub(crate) trait FromLine: Sized {
    fn from_line(line: &str) -> serde_json::Result<Self>;
}

/// A value, or the line that it is parsed from on first use. The default is a placeholder that must be replaced.
#[derive(Debug, Clone)]
pub(crate) struct Lazy<T> {
    line: Option<Line>,
    value: OnceLock<T>,
}

impl<T> Lazy<T> {
    pub(crate) fn unparsed(line: Line) -> Self {
        Self { line: Some(line), value: OnceLock::new() }
    }

    /// The line that the value comes from; `None` if the value may have changed since.
    pub(crate) fn line(&self) -> Option<&Line> {
        self.line.as_ref()
    }
}

impl<T> Default for Lazy<T> {
    fn default() -> Self {
        Self { line: None, value: OnceLock::new() }
    }
}

impl<T> From<T> for Lazy<T> {
    fn from(value: T) -> Self {
        Self { line: None, value: value.into() }
    }
}

impl<T: FromLine> Deref for Lazy<T> {
    type Target = T;

    fn deref(&self) -> &T {
        // The masters' lines are parsed on loading, so a file in another format has been refused already.
        let parse = || T::from_line(&self.line()?.read().ok()?).ok();
        self.value.get_or_init(|| parse().expect("the simulator's state file is intact"))
    }
}

impl<T: FromLine> DerefMut for Lazy<T> {
    fn deref_mut(&mut self) -> &mut T {
        let _: &T = self;
        self.line = None;
        self.value.get_mut().expect("the value was parsed above")
    }
}
