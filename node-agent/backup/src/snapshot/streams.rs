//! Downloads, encrypts and decrypts snapshots in bounded memory. `age` is synchronous, so it runs on its own thread.

use std::io::{self, BufWriter, Read, Write};
use std::iter;

use age::secrecy::SecretString;
use age::{Decryptor, Encryptor, scrypt};
use bytes::Bytes;
use castrum_model::backup::Backup;
use castrum_model::names::Digest;
use futures_util::future::{BoxFuture, join, ready};
use futures_util::{StreamExt as _, stream};
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc;

use crate::storage::ByteStream;
use crate::{Error, Result, Store, blocking, to_digest};

pub(super) const QUEUED_CHUNKS: usize = 2;
const CHUNK_BYTES: usize = 256 << 10;
const DOWNLOAD_BYTES: u64 = 4 << 20;
/// The passphrase has 256 random bits, so scrypt need not slow down guessing.
const WORK_FACTOR: u8 = 10;
/// The header of an age file with a passphrase has 150 bytes.
const MAX_HEADER_BYTES: u64 = 512;

/// Yields the chunks that `producer` sends, and its error if it fails. The producer runs while the stream is read.
pub(super) fn with_outcome(
    mut chunks: mpsc::Receiver<Bytes>,
    producer: BoxFuture<'_, Result<()>>,
) -> ByteStream<'_> {
    let chunks = stream::poll_fn(move |context| chunks.poll_recv(context)).map(Ok);
    let failure = stream::once(producer).filter_map(|outcome| ready(outcome.err().map(Err)));
    stream::select(chunks, failure).boxed()
}

/// Streams the encrypted snapshot of the backup `name`.
pub(super) fn download(store: Store, name: String) -> ByteStream<'static> {
    let next = move |start: Option<u64>| read_piece(store.clone(), name.clone(), start);
    stream::try_unfold(Some(0), next).boxed()
}

/// Returns the piece at `start`, and the start of the next one unless this is the last.
async fn read_piece(store: Store, name: String, start: Option<u64>) -> Result<Option<(Bytes, Option<u64>)>> {
    let Some(start) = start else { return Ok(None) };
    let end = start + DOWNLOAD_BYTES;
    let piece = store.storage().read(&store.snapshot_key(&name), Some(start..end)).await?;
    let piece = piece.ok_or_else(|| Error::damaged(&name, "its snapshot is missing"))?;

    let is_full = piece.len() as u64 == DOWNLOAD_BYTES;
    Ok(Some((piece, is_full.then_some(end))))
}

/// Encrypts or decrypts one snapshot, and checks the plaintext against its record.
pub(super) struct Cipher {
    name: String,
    passphrase: SecretString,
    bytes: u64,
    sha256: Digest,
}

impl Cipher {
    pub(super) fn new(store: &Store, backup: &Backup) -> Result<Self> {
        let snapshot = super::content(backup)?;
        let passphrase = store.keys().get(&backup.key)?.derive(&format!("snapshot {}", backup.name));
        Ok(Self {
            name: backup.name.clone(),
            passphrase: SecretString::from(passphrase.as_str()),
            bytes: snapshot.bytes,
            sha256: snapshot.sha256.clone(),
        })
    }

    pub(super) fn encrypt(self, plaintext: ByteStream<'_>) -> ByteStream<'_> {
        on_thread(plaintext, move |input, output| {
            self.encrypt_to(input, output).map_err(|error| Error::damaged(&self.name, error.to_string()))
        })
    }

    pub(super) fn decrypt(self, encrypted: ByteStream<'_>) -> ByteStream<'_> {
        on_thread(encrypted, move |input, output| {
            self.decrypt_to(input, output)
                .map_err(|_| Error::damaged(&self.name, "its snapshot was modified or truncated"))
        })
    }

    fn encrypt_to(&self, input: impl Read, output: impl Write) -> io::Result<()> {
        let mut recipient = scrypt::Recipient::new(self.passphrase.clone());
        recipient.set_work_factor(WORK_FACTOR);
        let encryptor = Encryptor::with_recipients(iter::once(&recipient as &dyn age::Recipient));

        let mut writer = encryptor.expect("a passphrase alone is a valid recipient").wrap_output(output)?;
        self.copy_checked(input, &mut writer)?;
        writer.finish()?.flush()
    }

    fn decrypt_to(&self, mut input: impl Read, mut output: impl Write) -> io::Result<()> {
        // The library would buffer a header of any length.
        let mut start = Vec::new();
        input.by_ref().take(MAX_HEADER_BYTES).read_to_end(&mut start)?;
        if !String::from_utf8_lossy(&start).contains("\n--- ") {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut identity = scrypt::Identity::new(self.passphrase.clone());
        identity.set_max_work_factor(WORK_FACTOR);
        let reader = Decryptor::new(start.as_slice().chain(input))
            .and_then(|file| file.decrypt(iter::once(&identity as &dyn age::Identity)))
            .map_err(|_| io::ErrorKind::InvalidData)?;

        self.copy_checked(reader, &mut output)?;
        output.flush()
    }

    fn copy_checked(&self, mut input: impl Read, output: &mut impl Write) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        while size <= self.bytes {
            let count = input.read(&mut buffer)?;
            if count == 0 {
                break;
            }
            size += count as u64;
            hash.update(&buffer[..count]);
            output.write_all(&buffer[..count])?;
        }

        if size != self.bytes {
            return Err(io::Error::other(format!("got {size} bytes, expected {}", self.bytes)));
        }
        if to_digest(hash.finish()) != self.sha256 {
            return Err(io::Error::other("the SHA-256 digest differs"));
        }
        Ok(())
    }
}

/// Passes a stream through blocking code. Dropping the result closes both channels, which ends the thread.
fn on_thread(
    input: ByteStream<'_>,
    work: impl FnOnce(ChannelReader, BufWriter<ChannelWriter>) -> Result<()> + Send + 'static,
) -> ByteStream<'_> {
    let (to_thread, chunks) = mpsc::channel(QUEUED_CHUNKS);
    let (from_thread, output) = mpsc::channel(QUEUED_CHUNKS);
    let reader = ChannelReader { chunks, unread: Bytes::new() };
    let writer = BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(from_thread));

    let producer = async move {
        let (forwarded, worked) =
            join(forward(input, to_thread), blocking(move || work(reader, writer))).await;
        // To the thread, an input that has failed looks truncated.
        forwarded.and(worked)
    };
    with_outcome(output, Box::pin(producer))
}

async fn forward(mut input: ByteStream<'_>, sender: mpsc::Sender<Bytes>) -> Result<()> {
    while let Some(chunk) = input.next().await {
        if sender.send(chunk?).await.is_err() {
            break;
        }
    }
    Ok(())
}

struct ChannelReader {
    chunks: mpsc::Receiver<Bytes>,
    unread: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty()
            && let Some(chunk) = self.chunks.blocking_recv()
        {
            self.unread = chunk;
        }
        let count = buffer.len().min(self.unread.len());
        buffer[..count].copy_from_slice(&self.unread.split_to(count));
        Ok(count)
    }
}

struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Bytes::copy_from_slice(bytes)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
