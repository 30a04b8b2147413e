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

/// A value, or the line that it is parsed from on first use.
#[derive(Debug, Clone)]
pub(crate) struct Lazy<T> {
    /// The line that the value comes from; `None` if the value may have changed since.
    line: Option<Line>,
    value: OnceLock<T>,
}

impl<T> Lazy<T> {
    pub(crate) fn unparsed(line: Line) -> Self {
        Self { line: Some(line), value: OnceLock::new() }
    }

    /// Has no value, and must be replaced before use.
    pub(crate) fn placeholder() -> Self {
        Self { line: None, value: OnceLock::new() }
    }
}

impl<T: FromLine> Lazy<T> {
    /// Returns a copy of the value. An unparsed value stays unparsed, so that it is in memory only once.
    pub(crate) fn to_value(&self) -> T
    where
        T: Clone,
    {
        self.value.get().cloned().unwrap_or_else(|| self.parse())
    }

    fn parse(&self) -> T {
        // The masters' lines are parsed on loading, so a file in another format has been refused already.
        let value = self.line.as_ref().and_then(|line| T::from_line(&line.read().ok()?).ok());
        value.expect("the simulator's state file is intact")
    }

    /// The value's line: the saved one if the value is unchanged, or else the result of `serialize`.
    pub(crate) fn to_line(
        &self,
        serialize: impl FnOnce(&T) -> serde_json::Result<String>,
    ) -> io::Result<String> {
        match &self.line {
            Some(line) => line.read(),
            None => Ok(serialize(self)?),
        }
    }
}

impl<T: Default> Default for Lazy<T> {
    fn default() -> Self {
        T::default().into()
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
        self.value.get_or_init(|| self.parse())
    }
}

impl<T: FromLine> DerefMut for Lazy<T> {
    fn deref_mut(&mut self) -> &mut T {
        let _: &T = self;
        self.line = None;
        self.value.get_mut().expect("the value was parsed above")
    }
}
