//! Reads and decodes the files of users, each within a size limit.
//!
//! Choose one of the [`limits`], and call [`Limit::read_text`]. An error states the cause, and the caller names the file.

mod directory;
pub mod limits;
mod read;
mod text;
mod yaml;

use std::{fmt, io};

pub use directory::in_file;
pub use read::open;
pub use text::Undecodable;
pub use yaml::YamlBudget;

/// The largest accepted size of one kind of input. It is displayed like `16 MiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    pub bytes: u64,
}

impl Limit {
    /// Fails with [`io::ErrorKind::FileTooLarge`] if `size` bytes are too many.
    pub fn check(self, size: u64) -> io::Result<()> {
        if size > self.bytes {
            Err(too_large(format!("it is larger than the limit of {self}")))
        } else {
            Ok(())
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.bytes.ilog2() {
            30.. => write!(formatter, "{} GiB", self.bytes >> 30),
            20..30 => write!(formatter, "{} MiB", self.bytes >> 20),
            _ => write!(formatter, "{} KiB", self.bytes >> 10),
        }
    }
}

fn too_large(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, message)
}
