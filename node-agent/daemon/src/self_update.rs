//! Replaces the agent binary with the one that the manifest names.
//!
//! 1. The new binary is downloaded, and its `check` command must accept the node's state and the manifest.
//! 2. The old binary is kept, the new one takes its name, and the agent exits so that systemd restarts it.
//! 3. The new agent is on [`trial`] until a master has received its status and its own API responds.
//!
//! After three failed starts, a shell command in the agent's unit restores the old binary. Components keep running throughout.

pub mod trial;

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use castrum_model::manifest::{Blob, SignedManifest};
use rustix::io::Errno;
use rustix::process::Signal;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use crate::actions::Actor;
use crate::artifact_store::FetchError;
use crate::host::files::{FileError, make_dir, parent, write_whole};
use crate::identity::{Identity, IdentityError, ManifestError};
use crate::paths::Paths;
use crate::state_file::{StateFile, StateFileError};
use crate::sync::apart;
use trial::own_program;

/// How long a successor may take to say whether it can go on.
const CHECK_PATIENCE: Duration = Duration::from_secs(30);
/// The signals by which others end a program, as who is short of memory does; every other is its own doing.
const ENDS: [i32; 4] =
    [Signal::KILL.as_raw(), Signal::TERM.as_raw(), Signal::INT.as_raw(), Signal::HUP.as_raw()];
/// What is read of its words.
const WORDS: u64 = 2000;

/// Why an agent is not succeeded.
#[derive(Debug, thiserror::Error)]
pub enum SuccessionError {
    /// Its program did not come.
    #[error("fetch the agent")]
    Fetch(#[source] Arc<FetchError>),
    /// Files were not laid down.
    #[error("lay down the agent")]
    File(#[from] FileError),
    /// There was no thread for work that waits for the disk.
    #[error("no thread for work on the disk")]
    NoThread,
    /// It cannot be run on this machine.
    #[error("run the agent")]
    Run(#[source] io::Error),
    /// It did not say in time whether it can go on.
    #[error("the agent did not say within {} s whether it can go on", CHECK_PATIENCE.as_secs())]
    Late,
    /// It was killed before it could say so.
    #[error("the agent was killed before it said whether it can go on: {0}")]
    Killed(ExitStatus),
    /// It said that it cannot go on.
    #[error("the agent cannot go on here: {0}")]
    Unfit(String),
}

impl SuccessionError {
    /// Whether it is the program's own fault: then it is not tried again.
    pub fn is_final(&self) -> bool {
        match self {
            // Whatever else keeps it from being run is the machine's trouble, and may pass.
            Self::Run(error) => [Errno::NOEXEC, Errno::ACCESS, Errno::NOENT]
                .iter()
                .any(|errno| error.raw_os_error() == Some(errno.raw_os_error())),
            Self::Unfit(_) => true,
            // A machine that is short of time or memory may have both again.
            Self::Late | Self::Killed(_) | Self::Fetch(_) | Self::File(_) | Self::NoThread => false,
        }
    }

    /// Whether it was asked, and nothing was heard of it.
    pub fn is_silence(&self) -> bool {
        matches!(self, Self::Late | Self::Killed(_))
    }
}

/// Brings the program `blob` here, and lets it say that it can go on with `signed`. Then its trial may begin.
pub async fn prepare(actor: &Actor, signed: &SignedManifest, blob: &Blob) -> Result<(), SuccessionError> {
    let paths = actor.paths.clone();
    let fetched = actor.context.depot.fetch(blob).await.map_err(SuccessionError::Fetch)?;
    let next = paths.next_program();
    apart(move || lay_down(&fetched, &next)).await.ok_or(SuccessionError::NoThread)??;
    let text = serde_json::to_vec(signed).expect("a manifest is plain data");
    write_whole(&paths.offered(), &text, 0o600)?;
    ask(&paths).await
}

fn lay_down(from: &Path, to: &Path) -> Result<(), FileError> {
    make_dir(parent(to))?;
    let copy = || {
        fs::copy(from, to)?;
        let file = fs::File::open(to)?;
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        file.sync_all()
    };
    copy().map_err(FileError::of("lay down", to))
}

/// Has the next program read all that it would begin with.
async fn ask(paths: &Paths) -> Result<(), SuccessionError> {
    let mut child = Command::new(paths.next_program())
        .arg("--root")
        .arg(paths.root())
        .arg("check")
        .arg(paths.offered())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(SuccessionError::Run)?;
    let words = child.stderr.take();
    let told = async {
        let mut said = Vec::new();
        if let Some(words) = words {
            // What cannot be read was not said; the exit code decides.
            let _: io::Result<usize> = words.take(WORDS).read_to_end(&mut said).await;
        }
        child.wait().await.map(|status| (status, said))
    };
    let (status, said) = tokio::time::timeout(CHECK_PATIENCE, told)
        .await
        .map_err(|_| SuccessionError::Late)?
        .map_err(SuccessionError::Run)?;
    match status.signal() {
        Some(signal) if ENDS.contains(&signal) => Err(SuccessionError::Killed(status)),
        _ if status.success() => Ok(()),
        _ => Err(SuccessionError::Unfit(in_a_line(status, &said))),
    }
}

fn in_a_line(status: ExitStatus, said: &[u8]) -> String {
    let said = String::from_utf8_lossy(said);
    let words: Vec<&str> = said.split_whitespace().collect();
    if words.is_empty() { status.to_string() } else { words.join(" ") }
}

/// Why this agent could not go on where it is asked.
#[derive(Debug, thiserror::Error)]
pub enum UnfitError {
    /// It cannot tell who the node is.
    #[error("find out who this node is")]
    Identity(#[from] IdentityError),
    /// The node has no certificate.
    #[error("this node has not joined")]
    NotJoined,
    /// What the agent before it remembers cannot be used.
    #[error("remember")]
    Ledger(#[from] StateFileError),
    /// The manifest that was offered cannot be read.
    #[error("read `{path}`")]
    Offered {
        /// The file.
        path: String,
        /// What the system said.
        source: io::Error,
    },
    /// It is not JSON.
    #[error("understand what was offered")]
    Form(#[from] serde_json::Error),
    /// It is not taken.
    #[error("take up the manifest that was offered")]
    Manifest(#[from] ManifestError),
    /// It is for another node, or names another agent.
    #[error("the manifest that was offered is for {0}")]
    Other(String),
    /// This program cannot be read.
    #[error(transparent)]
    Program(#[from] FileError),
}

/// `check FILE`: whether this program could go on here, and with the signed manifest in the file. It changes nothing.
pub fn check_command(root: &Path, offered: &str) -> Result<(), UnfitError> {
    let identity = Identity::load(root)?;
    identity.tls()?.ok_or(UnfitError::NotJoined)?;
    StateFile::open(&Paths::new(root).ledger(), &identity)?;
    let text =
        fs::read(offered).map_err(|source| UnfitError::Offered { path: offered.to_owned(), source })?;
    let manifest = identity.verify(&serde_json::from_slice(&text)?)?;
    let own = own_program()?;
    if manifest.node != identity.node {
        return Err(UnfitError::Other(manifest.node.to_string()));
    }
    if manifest.agent.digest != own {
        return Err(UnfitError::Other(format!("the agent {}", manifest.agent.digest.short())));
    }
    Ok(())
}
