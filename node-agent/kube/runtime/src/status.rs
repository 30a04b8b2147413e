//! The status file through which a controller answers the node agent's `statusFile` check.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::fs::{Mode, OFlags};

use crate::files::replace_file;

/// The content of the file while there is no problem. Any other content describes the problem.
const OK: &str = "ok";

/// The file `status` in the unit's runtime directory, which systemd deletes when the controller exits.
pub struct StatusFile {
    path: PathBuf,
    written: String,
}

impl StatusFile {
    pub fn new() -> Result<Self> {
        Ok(Self { path: runtime_directory()?.join("status"), written: String::new() })
    }

    /// Writes and logs the outcome of a pass, unless it equals the previous one.
    pub fn report(&mut self, outcome: &Result<()>) -> Result<()> {
        let text = outcome.as_ref().map_or_else(describe, |()| OK.to_owned());
        if text != self.written {
            tracing::info!("status: {text}");
            replace_file(&self.path, &text)?;
            self.written = text;
        }
        Ok(())
    }

    /// Records that a pass which began at `started` has verified the status.
    pub fn confirm(&self, started: SystemTime) -> Result<()> {
        Ok(File::open(&self.path)?.set_modified(started)?)
    }
}

/// The latest modification of any of the paths. Ignores times from before the clock was set back.
pub fn last_change(paths: &[impl AsRef<Path>]) -> Option<SystemTime> {
    let times = paths.iter().filter_map(|path| std::fs::metadata(path).ok()?.modified().ok());
    times.filter(|time| *time <= SystemTime::now()).max()
}

pub fn runtime_directory() -> Result<PathBuf> {
    let directory = std::env::var_os("RUNTIME_DIRECTORY");
    directory.map(PathBuf::from).context("$RUNTIME_DIRECTORY is not set: run this role from its systemd unit")
}

/// Fails with the problem that the status file at `path` reports. Waits while a success is older than a path in `after`.
pub async fn check(path: &Path, after: &[PathBuf]) -> Result<()> {
    loop {
        // Checks run as root, and the directory belongs to the controller's account.
        let file = rustix::fs::open(path, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty());
        let file = File::from(file.map_err(|_| anyhow!("the controller has not reported its status yet"))?);
        let text = io::read_to_string(&file)?;
        ensure!(text == OK, text);

        if last_change(after) <= Some(file.metadata()?.modified()?) {
            println!("{text}");
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// An error and its causes in one line.
pub fn describe(error: &anyhow::Error) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in error.chain() {
        if let Some(kube::Error::Api(status)) = cause.downcast_ref() {
            parts.push(status.message.clone());
            break;
        }
        // Some libraries repeat the cause in their own message.
        let text = cause.to_string();
        if !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
    }
    parts.join(": ").replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use kube::core::Status;

    use super::*;

    #[tokio::test]
    async fn success_from_before_a_restart_does_not_count() {
        let directory = tempfile::tempdir().unwrap();
        let mut status = StatusFile { path: directory.path().join("status"), written: String::new() };
        let after = [directory.path().to_owned()];

        status.report(&Ok(())).unwrap();
        status.confirm(SystemTime::UNIX_EPOCH).unwrap();
        assert!(check(&status.path, &after).now_or_never().is_none());

        status.confirm(SystemTime::now()).unwrap();
        check(&status.path, &after).now_or_never().unwrap().unwrap();
    }

    #[tokio::test]
    async fn check_passes_only_while_the_last_report_is_a_success() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("status");
        let mut status = StatusFile { path: path.clone(), written: String::new() };
        assert!(check(&path, &[]).await.is_err());

        status.report(&Ok(())).unwrap();
        check(&path, &[]).await.unwrap();

        let refusal = kube::Error::Api(Status::failure("denied by\na webhook", "Forbidden").boxed());
        status.report(&Err(refusal).context("failed to create a pod")).unwrap();
        assert_eq!(
            check(&path, &[]).await.unwrap_err().to_string(),
            "failed to create a pod: denied by a webhook"
        );
    }
}
