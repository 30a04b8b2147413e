//! Reads a blob while it is still being downloaded, to forward it to other nodes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use tokio::sync::watch;

/// The part of a blob that has arrived from the current source. A new source starts with a new file.
#[derive(Debug, Clone)]
pub(super) struct Progress {
    pub(super) file: Arc<File>,
    pub(super) received: u64,
}

/// A running download. Its data is not verified yet.
#[derive(Debug, Clone)]
pub(crate) struct Download {
    /// The size of the whole blob, in bytes.
    pub(crate) size: u64,
    pub(super) progress: watch::Receiver<Option<Progress>>,
}

impl Download {
    /// Waits for data at `offset`, and returns up to `limit` bytes of it. Fails if the download ends without it.
    pub(crate) async fn read_at(&mut self, offset: u64, limit: usize) -> io::Result<Vec<u8>> {
        let arrived = self.progress.wait_for(|now| now.as_ref().is_some_and(|now| now.received > offset));
        let progress = arrived.await.ok().and_then(|progress| progress.clone());
        let Progress { file, received } = progress.ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut chunk = vec![0; usize::try_from(received - offset).map_or(limit, |left| left.min(limit))];
        file.read_exact_at(&mut chunk, offset).map(|()| chunk)
    }
}
