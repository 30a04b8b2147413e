//! Backups of releases, through the hooks of their package.
//!
//! ```text
//! take hook ──▶ encrypted spool file ──▶ verify hook ──▶ backup file ──▶ backup store
//! ```
//!
//! The header of a backup file has the size, digest and summary of the data, so the data is spooled first.

use std::fs::File;
use std::io::{self, Seek as _};
use std::path::Path;
use std::process::Stdio;
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use castrum_planner::backup::{Backup, SnapshotSummary};
use castrum_state::backup::{BackupFileError, BackupReader, BackupStore, BackupWriter, Checksum, unlocks};
use castrum_state::keyring::KeyringFile;
use castrum_state::text::clean;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{ChildStderr, Command};
use tokio::sync::mpsc;

use super::BackupError;

/// Follows the output of a hook that succeeded. `kubectl exec` can exit with status 0 although its connection broke.
const END_MARKER: &str = "castrum-end-of-output";
const CHUNK_BYTES: usize = 64 * 1024;
const STDERR_BYTES: usize = 4 * 1024;

/// The backup hooks of one running release.
pub(crate) struct ReleaseHooks<'a> {
    pub release: &'a str,
    /// `NAMESPACE/NAME` of the pod that runs the hooks. A tenant may control it.
    pub pod: String,
    /// Applies to `take` and to `verify`. Interrupting `restore` would leave incomplete data.
    pub time_limit: Duration,
    /// Builds a command that runs its further arguments in the release's container.
    pub exec: Box<dyn Fn() -> Command + Send + Sync + 'a>,
    /// The text of each hook.
    pub take: String,
    pub verify: String,
    pub restore: String,
}

impl ReleaseHooks<'_> {
    /// Takes a backup, test-restores it if `backup.verified`, and stores it. Fills in its size, digest and content.
    pub async fn create(
        &self,
        mut backup: Backup,
        keyring: &KeyringFile,
        store: &BackupStore,
    ) -> Result<Backup, BackupError> {
        let spool = store.create_temp_file()?;
        let path = spool.path();
        let mut checksum = Checksum::default();
        let mut writer = BackupWriter::new(keyring, &backup, path, spool.as_file())?;
        let write = |bytes: &[u8]| {
            checksum.update(bytes);
            Ok(writer.write(bytes)?)
        };
        // The sender is dropped at once, so the hook sees the end of its input.
        let (_, no_input) = mpsc::channel(1);
        self.within_limit("take", self.run("take", &self.take, no_input, write)).await?;
        writer.finish()?;

        (backup.size, backup.sha256) = checksum.finish();
        if backup.size == 0 {
            return Err(self.failed("take", "it wrote no data"));
        }

        let spooled = |backup: &Backup| {
            let file = File::open(path).map_err(BackupFileError::file(path))?;
            BackupReader::new(slice::from_ref(keyring.unlock()), path, file)
                .map(|reader| reader.with_metadata(backup))
        };
        if backup.verified {
            backup.content = self.summarize(spooled(&backup)?, &backup).await?;
        }

        let draft = store.create_temp_file()?;
        let mut writer = BackupWriter::new(keyring, &backup, draft.path(), draft.as_file())?;
        let (mut chunks, decryption) = spooled(&backup)?.stream(&backup)?;
        while let Some(chunk) = chunks.recv().await {
            writer.write(&chunk)?;
        }
        decryption.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        writer.finish()?;

        store.commit(draft, &backup)?;
        Ok(backup)
    }

    /// Test-restores a backup file. Fails if the summary differs from the one in `backup`.
    pub async fn verify(&self, backup: &Backup, path: &Path, file: File) -> Result<(), BackupError> {
        let found = self.summarize(open(backup, path, file)?, backup).await?;
        backup.describe_mismatch(&found).map_or(Ok(()), |reason| {
            Err(BackupFileError::Mismatch { name: backup.name.clone(), reason }.into())
        })
    }

    /// Replaces the release's data with a backup file, which the caller has authenticated.
    pub async fn restore(&self, backup: &Backup, path: &Path, file: File) -> Result<(), BackupError> {
        self.feed("restore", &self.restore, open(backup, path, file)?, backup).await.map(drop)
    }

    async fn summarize(
        &self,
        reader: BackupReader<File>,
        backup: &Backup,
    ) -> Result<SnapshotSummary, BackupError> {
        let output = self.within_limit("verify", self.feed("verify", &self.verify, reader, backup)).await?;
        serde_json::from_slice(&output).map_err(|_| self.failed("verify", "it did not print one JSON object"))
    }

    async fn within_limit<T>(
        &self,
        hook: &'static str,
        work: impl Future<Output = Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        let Self { release, time_limit, .. } = self;
        let reason =
            format!("it ran for {time_limit:?}; if it needs longer, raise `software.{release}.timeout`");
        tokio::time::timeout(*time_limit, work).await.map_err(|_| self.failed(hook, &reason))?
    }

    /// Runs a hook with the data of a backup as its input. Returns the beginning of its output.
    async fn feed(
        &self,
        hook: &'static str,
        script: &str,
        reader: BackupReader<File>,
        backup: &Backup,
    ) -> Result<Vec<u8>, BackupError> {
        let (chunks, decryption) = reader.stream(backup)?;
        let mut output = Vec::new();
        let collect = |bytes: &[u8]| {
            output.extend(bytes.iter().take(CHUNK_BYTES - output.len()));
            Ok(())
        };
        let result = self.run(hook, script, chunks, collect).await;
        // A damaged file also makes the hook fail, so report the damage first.
        decryption.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        result.map(|()| output)
    }

    /// Runs a hook, and passes its output to `sink`. Fails unless the hook succeeded and its output is complete.
    async fn run(
        &self,
        hook: &'static str,
        script: &str,
        mut input: mpsc::Receiver<Bytes>,
        mut sink: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let broken = |error: io::Error| self.failed(hook, &format!("cannot run kubectl: {error}"));
        let mut command = (self.exec)();
        command.args(["sh", "-c", &format!("sh -euc \"$1\" && printf {END_MARKER}"), "sh", script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(broken)?;
        let (mut stdin, mut stdout) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        let stderr = child.stderr.take().expect("it is a pipe");

        let send = async move {
            // If the hook stops reading, its exit status tells why.
            while let Some(chunk) = input.recv().await
                && stdin.write_all(&chunk).await.is_ok()
            {}
            Ok(())
        };
        let receive = async {
            let mut held = Vec::with_capacity(CHUNK_BYTES);
            while stdout.read_buf(&mut held).await.map_err(broken)? > 0 {
                sink(held.drain(..held.len().saturating_sub(END_MARKER.len())).as_slice())?;
            }
            Ok(held == END_MARKER.as_bytes())
        };
        let exit = async { tokio::try_join!(child.wait(), read_tail(stderr)).map_err(broken) };
        let ((), is_complete, (status, stderr)) = tokio::try_join!(send, receive, exit)?;

        if !status.success() {
            let reason = stderr
                .lines()
                .rfind(|line| !line.trim().is_empty() && !line.starts_with("command terminated with"));
            return Err(self.failed(hook, &format!("{} ({status})", reason.unwrap_or("no output"))));
        }
        if is_complete { Ok(()) } else { Err(self.failed(hook, "the connection ended before the hook did")) }
    }

    fn failed(&self, hook: &'static str, reason: &str) -> BackupError {
        BackupError::Hook {
            release: self.release.to_owned(),
            pod: self.pod.clone(),
            hook,
            reason: clean(reason),
        }
    }
}

/// Reads to the end, in bounded memory.
async fn read_tail(mut stderr: ChildStderr) -> io::Result<String> {
    let mut tail = Vec::with_capacity(CHUNK_BYTES);
    while stderr.read_buf(&mut tail).await? > 0 {
        tail.drain(..tail.len().saturating_sub(STDERR_BYTES));
    }
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

fn open(backup: &Backup, path: &Path, mut file: File) -> Result<BackupReader<File>, BackupFileError> {
    file.rewind().map_err(BackupFileError::file(path))?;
    BackupReader::new(&unlocks(&backup.cluster)?, path, file)
}

#[cfg(test)]
mod tests {
    use castrum_model::names::Digest;
    use ring::rand::SystemRandom;
    use serde_json::json;

    use super::*;
    use castrum_state::keyring::Unlock;

    const COUNT_BYTES: &str = r#"echo "{\"bytes\": $(wc -c)}""#;

    /// Runs the hooks on this machine, through the shell script `transport`. Returns the data that was stored, if any.
    async fn create(
        transport: &str,
        take: &str,
        verify: &str,
    ) -> (Result<Backup, BackupError>, Option<Vec<u8>>) {
        let dir = tempfile::tempdir().unwrap();
        let keyring = KeyringFile::new(
            dir.path().join("keyring"),
            "0123456789ab".parse().unwrap(),
            Unlock::KeyFile(dir.path().join("keys/key")),
        );
        keyring.create(1_800_000_000, &SystemRandom::new()).unwrap();
        let store = BackupStore::Directory(dir.path().join("backups"));
        let exec = Box::new(|| {
            let mut command = Command::new("sh");
            command.args(["-c", transport, "sh"]);
            command
        });
        let hooks = ReleaseHooks {
            release: "db",
            pod: "shop/db-0".to_owned(),
            time_limit: Duration::MAX,
            exec,
            take: take.into(),
            verify: verify.into(),
            restore: String::new(),
        };
        let metadata = json!({
            "name": "db-1", "cluster": "0123456789ab", "cluster_name": "demo", "component": "db", "version": "3", "node": "agents-1",
            "members": [], "taken_at": 1, "size": 0, "sha256": Digest::of(&[]), "content": {}, "verified": true,
        });
        let result = hooks.create(serde_json::from_value(metadata).unwrap(), &keyring, &store).await;
        let stored = store.open("db-1").ok().map(|(path, file)| {
            let reader = BackupReader::new(slice::from_ref(keyring.unlock()), &path, file).unwrap();
            let mut data = Vec::new();
            reader.read_all(|chunk| data.extend_from_slice(chunk)).unwrap();
            data
        });
        (result, stored)
    }

    #[tokio::test]
    async fn the_output_of_the_take_hook_is_verified_and_stored() {
        let (result, stored) = create(r#""$@""#, "yes | head -c 300000", COUNT_BYTES).await;
        assert_eq!(result.unwrap().content["bytes"], 300_000);
        assert!(stored.unwrap() == "y\n".repeat(150_000).as_bytes());
    }

    #[tokio::test]
    async fn a_truncated_empty_or_unverifiable_backup_is_not_stored() {
        for (transport, take, verify, reason) in [
            (r#""$@" | head -c 50"#, "seq 100", COUNT_BYTES, "the connection ended"),
            (
                r#""$@""#,
                "seq 100; seq 100000 >&2; echo disk full >&2; false; seq 100",
                COUNT_BYTES,
                "disk full",
            ),
            (r#""$@""#, "true", COUNT_BYTES, "no data"),
            (
                r#""$@""#,
                "seq 100000",
                "echo not a dump >&2; exit 1",
                "the verify hook of `db` failed in the pod shop/db-0: not a dump",
            ),
        ] {
            let (result, stored) = create(transport, take, verify).await;
            let message = result.unwrap_err().to_string();
            assert!(message.contains(reason) && stored.is_none(), "{message}");
        }
    }
}
