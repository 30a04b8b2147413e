//! Starts a command in `sh`, whatever the user's login shell is and whatever its startup files print.
//!
//! ```text
//! exec request  LAUNCHER                  the only text that the login shell parses
//! stdin         #castrum ENCODED-COMMAND  then, after the stdout marker, the command's own input
//! stdout        noise, marker, output
//! stderr        noise, marker, output
//! ```

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use russh::{ChannelMsg, ChannelReadHalf};

use crate::error::{ExitStatus, SshError};
use crate::session::Session;
use crate::session::channel::Writer;
use crate::session::exec::Chunk;

/// Reads one line, prints the markers, and runs the line in `sh`. The quoted text has no `\`, `'`, `!` or
/// newline, so POSIX shells, fish and csh all read it alike. The `#castrum` tag ensures that the launcher never runs
/// the rest of a line that a startup file has partly read, and makes the line a comment for any other shell.
const LAUNCHER: &str = "exec sh -c 'read -r castrum_tag castrum_line && test \"$castrum_tag\" = \"#castrum\" || exit 1; \
    echo castrum-stderr-begins >&2; echo castrum-stdout-begins; exec sh -c \"$(printf %b \"$castrum_line\")\"'";
/// The markers end in a newline, so a shell that traces or echoes [`LAUNCHER`] does not print them.
const STDOUT_MARKER: &[u8] = b"castrum-stdout-begins\n";
const STDERR_MARKER: &[u8] = b"castrum-stderr-begins\n";
/// How many trailing bytes of each stream's noise are kept for the error message.
const NOISE_BYTES: usize = 400;
/// How long a login may take to reach the launcher.
const LAUNCH_TIMEOUT: Duration = Duration::from_mins(1);

/// The line that [`LAUNCHER`] reads, with the octal escapes of `printf %b`.
fn encode(command: &str) -> Result<String, SshError> {
    let mut line = "#castrum ".to_owned();
    for byte in command.bytes() {
        if byte == 0 {
            return Err(SshError::Argument);
        } else if byte.is_ascii_graphic() && byte != b'\\' {
            line.push(byte.into());
        } else {
            let _ = write!(line, "\\0{byte:03o}");
        }
    }
    line.push('\n');
    Ok(line)
}

/// Removes everything up to and including a marker from one output stream.
#[derive(Default)]
struct NoiseFilter {
    /// The marker, until it has been seen.
    marker: Option<&'static [u8]>,
    noise: Vec<u8>,
}

impl NoiseFilter {
    fn until(marker: &'static [u8]) -> Self {
        Self { marker: Some(marker), noise: Vec::new() }
    }

    /// The part of `data` that follows the marker, if there is any.
    fn pass(&mut self, data: Bytes) -> Option<Bytes> {
        let Some(marker) = self.marker else { return Some(data) };
        self.noise.extend_from_slice(&data);
        let Some(at) = self.noise.windows(marker.len()).position(|window| window == marker) else {
            self.noise.drain(..self.noise.len().saturating_sub(NOISE_BYTES));
            return None;
        };
        let output = self.noise.split_off(at + marker.len());
        *self = Self::default();
        (!output.is_empty()).then(|| output.into())
    }
}

/// The read half of a channel.
pub(crate) struct Reader {
    half: ChannelReadHalf,
    stdout: NoiseFilter,
    stderr: NoiseFilter,
    /// Chunks that have been received but not yet returned.
    pending: VecDeque<Chunk>,
}

impl Reader {
    /// A reader that returns all output, for an interactive shell.
    pub(crate) fn unfiltered(half: ChannelReadHalf) -> Self {
        Self {
            half,
            stdout: NoiseFilter::default(),
            stderr: NoiseFilter::default(),
            pending: VecDeque::new(),
        }
    }

    /// The next chunk, or `None` once the channel is closed. Cancel-safe.
    pub(crate) async fn next(&mut self, session: &Session) -> Result<Option<Chunk>, SshError> {
        while self.pending.is_empty() && self.receive(session).await? {}
        Ok(self.pending.pop_front())
    }

    /// Handles one message. Returns `false` once the channel is closed.
    async fn receive(&mut self, session: &Session) -> Result<bool, SshError> {
        let chunk = match self.half.wait().await {
            Some(ChannelMsg::Data { data }) => self.stdout.pass(data).map(Chunk::Stdout),
            Some(ChannelMsg::ExtendedData { data, ext: 1 }) => self.stderr.pass(data).map(Chunk::Stderr),
            Some(ChannelMsg::ExitStatus { exit_status }) => Some(Chunk::Exit(ExitStatus::Code(exit_status))),
            Some(ChannelMsg::ExitSignal { signal_name, .. }) => {
                Some(Chunk::Exit(ExitStatus::Signal(format!("{signal_name:?}").to_uppercase())))
            }
            Some(ChannelMsg::Failure) => return Err(refused(session, "commands are not allowed".to_owned())),
            Some(ChannelMsg::Close) | None => return Ok(false),
            Some(_) => None,
        };
        self.pending.extend(chunk);
        Ok(true)
    }

    /// The error for a channel that closed before the launcher ran.
    fn not_launched(&self, session: &Session) -> SshError {
        let Some(Chunk::Exit(status)) = self.pending.iter().find(|chunk| matches!(chunk, Chunk::Exit(_)))
        else {
            return session.lost();
        };
        let noise = [self.stdout.noise.as_slice(), self.stderr.noise.as_slice()].join(&b' ');
        let noise = String::from_utf8_lossy(&noise).replace(char::is_control, " ");
        let reason = format!(
            "the login of `{}` ended ({status}) with the output `{}` and did not start `sh`; \
             check for a forced command, a restricted shell, or a startup file that exits or reads input",
            session.user(),
            noise.trim()
        );
        refused(session, reason)
    }
}

fn refused(session: &Session, reason: String) -> SshError {
    SshError::Refused { address: session.address().to_owned(), request: "a command".to_owned(), reason }
}

impl Session {
    /// Starts `command`, and waits until `sh` has read it. Input that the caller sends afterwards cannot reach
    /// a startup file or a forced command, which might print a secret.
    pub(crate) async fn launch(&self, command: &str) -> Result<(Reader, Writer), SshError> {
        let line = encode(command)?;
        let launch = async {
            let (half, writer) = self.channel().await?;
            writer.half()?.exec(true, LAUNCHER).await.map_err(|_| self.lost())?;
            let mut reader = Reader {
                stdout: NoiseFilter::until(STDOUT_MARKER),
                stderr: NoiseFilter::until(STDERR_MARKER),
                ..Reader::unfiltered(half)
            };
            // The reader reports a closed channel, with its cause.
            let _ = writer.send(line.into()).await;
            while reader.stdout.marker.is_some() {
                if !reader.receive(self).await? {
                    return Err(reader.not_launched(self));
                }
            }
            Ok((reader, writer))
        };
        let operation = "waiting for the login shell, its startup files or a forced command to start `sh`";
        self.within(LAUNCH_TIMEOUT, operation, Box::pin(launch)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_is_found_wherever_the_stream_is_split() {
        let stream = [&[b'x'; 1000][..], STDOUT_MARKER, b"\0output", STDOUT_MARKER].concat();
        for size in 1..=stream.len() {
            let mut filter = NoiseFilter::until(STDOUT_MARKER);
            let chunks = stream.chunks(size).filter_map(|chunk| filter.pass(Bytes::copy_from_slice(chunk)));
            assert_eq!(chunks.flatten().collect::<Vec<u8>>(), [b"\0output", STDOUT_MARKER].concat());
        }
    }
}
