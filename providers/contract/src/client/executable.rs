//! Finds, starts and stops provider executables.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use async_trait::async_trait;
use backon::Retryable as _;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::BufReader;
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::client::Launcher;
use crate::client::connection::{LogContext, ProcessHandle, ProcessPipes};
use crate::poll::retry_delays;
use crate::protocol::framing::{LineError, next_line};
use crate::{Failure, FailureClass};

/// The file name prefix of every provider executable.
pub const EXECUTABLE_PREFIX: &str = "castrum-provider-";
/// How long a process may take to exit after closing its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to retry starting an executable that is open for writing (`ETXTBSY`).
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
/// How many trailing log lines an error message includes.
const LAST_LINES: usize = 8;
/// The maximum length of a log line, in bytes.
const LOG_LINE_LIMIT: usize = 64 * 1024;

/// The executable of a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Executable {
    name: String,
    path: PathBuf,
}

impl Executable {
    pub fn at(name: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        Self { name: name.into(), path: path.into() }
    }

    /// Finds the first executable of the provider `name` in `dirs`.
    pub fn find(name: &str, dirs: &[PathBuf]) -> Option<Self> {
        let mut files = dirs.iter().map(|dir| dir.join(format!("{EXECUTABLE_PREFIX}{name}")));
        files.find(|file| is_executable(file)).map(|path| Self::at(name, path))
    }

    /// Finds all provider executables in `dirs`, keyed by provider name. Earlier directories take precedence.
    pub fn all(dirs: &[PathBuf]) -> BTreeMap<String, Self> {
        let mut found = BTreeMap::new();
        for entry in dirs.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten() {
            let file = entry.file_name();
            let Some(name) = file.to_str().and_then(|file| file.strip_prefix(EXECUTABLE_PREFIX)) else {
                continue;
            };
            if is_executable(&entry.path()) && !found.contains_key(name) {
                found.insert(name.to_owned(), Self::at(name, entry.path()));
            }
        }
        found
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        // A provider must not see the passphrases of the keyring or of backups.
        let is_passphrase = |name: &str| name.starts_with("CASTRUM_") && name.contains("_PASSPHRASE");
        for (variable, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passphrase))
        {
            command.env_remove(variable);
        }
        // A separate process group keeps Ctrl-C from reaching the provider, so that it can finish its calls.
        command.process_group(0).kill_on_drop(true);
        command
    }
}

/// The directories to search for provider executables: next to this executable, then `PATH`. Relative `PATH`
/// entries are skipped because they are not trustworthy.
pub fn search_dirs() -> Vec<PathBuf> {
    let own = std::env::current_exe().ok().and_then(|executable| Some(executable.parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<PathBuf> = own.into_iter().collect();
    for dir in std::env::split_paths(&path).filter(|dir| dir.is_absolute()) {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

#[async_trait]
impl Launcher for Executable {
    fn name(&self) -> &str {
        &self.name
    }

    async fn launch(&self, context: &LogContext) -> Result<ProcessPipes, Failure> {
        let mut command = self.command();
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = spawn(&mut command).await.map_err(|error| {
            // Only a busy executable and low memory are temporary.
            let class = match error.kind() {
                io::ErrorKind::ExecutableFileBusy | io::ErrorKind::OutOfMemory => FailureClass::Transient,
                _ => FailureClass::Invalid,
            };
            Failure::new(class, format!("failed to start `{}`: {error}", self.path.display()))
        })?;
        let (Some(stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(context.transient("started without standard I/O pipes"));
        };
        let (sender, last_lines) = watch::channel(VecDeque::new());
        let log = Some(tokio::spawn(forward_log(stderr, sender, context.clone())));
        let handle = Box::new(Process { child, log, last_lines });
        Ok(ProcessPipes { reader: Box::new(stdout), writer: Box::new(stdin), handle })
    }
}

/// Spawns the command. Retries for up to 2 s while the executable is open for writing, as in an upgrade.
async fn spawn(command: &mut Command) -> io::Result<Child> {
    let attempt = || std::future::ready(command.spawn());
    let delays = retry_delays(BUSY_TIMEOUT / 40, BUSY_TIMEOUT);
    attempt.retry(delays).when(|error| error.kind() == io::ErrorKind::ExecutableFileBusy).await
}

/// Forwards the provider's standard error to our log, redacted, and keeps the last lines for error messages.
async fn forward_log(stderr: ChildStderr, last_lines: watch::Sender<VecDeque<String>>, context: LogContext) {
    let mut reader = BufReader::new(stderr);
    let mut line = Vec::new();
    loop {
        let read = match next_line(&mut reader, &mut line, LOG_LINE_LIMIT).await {
            Ok(Some(read)) => read,
            Ok(None) | Err(LineError::Read(_)) => return,
            // Log the part that fits. The remainder is read as further lines.
            Err(LineError::TooLong(_)) => std::mem::take(&mut line),
        };

        let text = context.redactor.redact(&String::from_utf8_lossy(&read));
        if text.is_empty() {
            continue;
        }

        if let Some(warning) = text.strip_prefix("warning: ") {
            tracing::warn!(provider = &*context.name, "{warning}");
        } else {
            tracing::info!(provider = &*context.name, "{text}");
        }

        last_lines.send_modify(|lines| {
            if lines.len() == LAST_LINES {
                lines.pop_front();
            }
            lines.push_back(text);
        });
    }
}

struct Process {
    child: Child,
    /// The log forwarding task; `None` once it has been awaited.
    log: Option<JoinHandle<()>>,
    last_lines: watch::Receiver<VecDeque<String>>,
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if let Some(log) = &self.log {
            log.abort();
        }
    }
}

#[async_trait]
impl ProcessHandle for Process {
    fn kill(&mut self) {
        // The group includes the provider's helper processes. `id` is `None` once the process has been reaped,
        // so the id cannot belong to another process.
        if let Some(group) = self.child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // The process may have exited already, in which case its own exit status is reported.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    async fn wait_for_exit(&mut self) -> String {
        let mut exit = timeout(EXIT_TIMEOUT, self.child.wait()).await;
        if exit.is_err() {
            self.kill();
            exit = timeout(EXIT_TIMEOUT, self.child.wait()).await;
        }
        let Ok(status) = exit else { return "is still running after being killed".to_owned() };
        // Wait for the log task, because the last lines may still be in the pipe.
        if let Some(log) = self.log.take() {
            let _ = timeout(EXIT_TIMEOUT, log).await;
        }
        let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        match Vec::from(self.last_lines.borrow().clone()).as_slice() {
            [] => format!("exited ({status}) without logging anything"),
            lines => format!("exited ({status}); last log lines: {}", lines.join(" | ")),
        }
    }
}
