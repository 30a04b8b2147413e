//! Reads files and streams up to a limit.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, fcntl_setfl};

use crate::Limit;

/// The time that a program has to open the other end of a named pipe.
const WRITER_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

impl Limit {
    /// Reads a text file, pipe or device, and [decodes](Self::decode) it.
    pub fn read_text(self, path: &Path) -> io::Result<String> {
        self.decode_owned(self.read(path)?)
    }

    /// Reads a file, pipe or device. A file that is too large is refused unread.
    pub fn read(self, path: &Path) -> io::Result<Vec<u8>> {
        let metadata = path.metadata()?;
        self.check(metadata.len())?;

        // A file can grow while it is read, and other kinds have no size.
        let expected = if metadata.is_file() { metadata.len() } else { self.bytes };
        let bytes = self.read_expecting(open(path)?, expected)?;
        self.check(bytes.len() as u64)?;
        Ok(bytes)
    }

    /// Reads `source` to its end, or to one byte past the limit, which [`Self::decode`] then refuses.
    pub fn read_start(self, source: impl Read) -> io::Result<Vec<u8>> {
        self.read_expecting(source, self.bytes)
    }

    fn read_expecting(self, source: impl Read, expected: u64) -> io::Result<Vec<u8>> {
        // Unused capacity takes no memory, whereas a growing buffer needs three times the size while it is copied.
        let mut bytes = Vec::with_capacity(usize::try_from(expected + 1).unwrap_or_default());
        source.take(self.bytes + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

/// Opens a file for reading. Unlike [`File::open`], it does not wait forever for a program to write to a named pipe.
pub fn open(path: &Path) -> io::Result<impl Read + use<>> {
    let mut first = Vec::new();
    if !path.metadata()?.file_type().is_fifo() {
        return Ok(io::Cursor::new(first).chain(File::open(path)?));
    }

    let pipe = File::from(rustix::fs::open(
        path,
        OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let is_silent = poll(&mut [PollFd::new(&pipe, PollFlags::IN)], Some(&WRITER_TIMEOUT)) == Ok(0);
    fcntl_setfl(&pipe, OFlags::empty())?;

    // This waits for a slow writer, but returns at once if there is none.
    (&pipe).take(1).read_to_end(&mut first)?;
    if is_silent && first.is_empty() {
        return Err(io::Error::other("it is a pipe to which no program writes"));
    }
    Ok(io::Cursor::new(first).chain(pipe))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    const LIMIT: Limit = Limit { bytes: 1024 };

    #[test]
    fn file_may_have_exactly_the_size_of_the_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, [b'a'; 1024]).unwrap();
        assert_eq!(LIMIT.read_text(file.path()).unwrap().len(), 1024);

        fs::write(&file, [b'a'; 1025]).unwrap();
        assert_eq!(LIMIT.read(file.path()).unwrap_err().to_string(), "it is larger than the limit of 1 KiB");
    }

    #[test]
    fn endless_device_is_refused() {
        assert_eq!(LIMIT.read_text(Path::new("/dev/zero")).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn pipe_is_read_to_its_end() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"token").unwrap();
        drop(writer);
        let path = format!("/dev/fd/{}", reader.as_raw_fd());
        assert_eq!(LIMIT.read_text(Path::new(&path)).unwrap(), "token");
    }
}
