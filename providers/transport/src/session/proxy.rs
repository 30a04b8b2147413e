//! Runs a `ProxyCommand`, whose standard input and output carry the SSH connection.

use std::io;
use std::pin::Pin;
use std::process::Stdio;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::watch;

use crate::error::SshError;
use crate::session::stream::ByteStream;
use crate::target::Target;

/// How many bytes at the end of the command's standard error are kept.
const STDERR_BYTES: usize = 2048;
/// How long a failed connection waits for the rest of the command's standard error.
const STDERR_TIMEOUT: Duration = Duration::from_millis(500);

/// The standard error of a running `ProxyCommand`.
pub(super) struct ProxyLog {
    address: String,
    stderr: watch::Receiver<Vec<u8>>,
}

/// Starts `command` in the user's shell, as OpenSSH does. Dropping the stream kills the command.
pub(super) fn spawn(command: &str, target: &Target) -> Result<(Box<dyn ByteStream>, ProxyLog), SshError> {
    let address = target.to_string();
    let failed = |reason| SshError::ProxyCommand { address: address.clone(), reason };

    let shell = std::env::var("SHELL").ok().filter(|shell| !shell.is_empty());
    let shell = shell.as_deref().unwrap_or("/bin/sh");
    let mut child = Command::new(shell)
        .args(["-c", &format!("exec {command}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| failed(format!("cannot start `{shell}`: {error}")))?;
    let (Some(stdin), Some(stdout), Some(mut stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(failed("its pipes are not open".to_owned()));
    };

    let (sender, receiver) = watch::channel(Vec::new());
    // Read for the whole session, because a full pipe would block the command.
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok(length @ 1..) = stderr.read(&mut buffer).await {
            sender.send_modify(|tail| {
                tail.extend_from_slice(&buffer[..length]);
                tail.drain(..tail.len().saturating_sub(STDERR_BYTES));
            });
        }
    });

    let stream = tokio::io::join(ProxyOutput { stdout, _child: child }, stdin);
    Ok((Box::new(stream), ProxyLog { address, stderr: receiver }))
}

impl ProxyLog {
    /// Adds the command's standard error to `error`, if the command may have caused that error.
    pub(super) async fn explain(mut self, error: SshError) -> SshError {
        match &error {
            SshError::Handshake { source, .. } if matches!(**source, russh::Error::NoCommonAlgo { .. }) => {
                return error;
            }
            SshError::Handshake { address, .. } if *address == self.address => {}
            SshError::TimedOut { operation, .. } if operation.contains(&self.address) => {}
            _ => return error,
        }
        let end = async { while self.stderr.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(STDERR_TIMEOUT, end).await;
        let stderr = String::from_utf8_lossy(&self.stderr.borrow()).replace(char::is_control, " ");
        let reason = match stderr.trim() {
            "" => format!("{error}, and the command printed no error"),
            stderr => format!("{error}, and the command printed: {stderr}"),
        };
        SshError::ProxyCommand { address: self.address, reason }
    }
}

/// The command's standard output, which also owns the process.
struct ProxyOutput {
    stdout: ChildStdout,
    _child: Child,
}

impl AsyncRead for ProxyOutput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stdout).poll_read(cx, buf)
    }
}
