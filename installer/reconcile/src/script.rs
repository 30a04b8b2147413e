//! Runs a component's scripts on a node over SSH, each in a scratch directory that is removed afterwards.
//!
//! A script locks its directory. The next script removes unlocked directories, which a power loss leaves behind.

use std::time::Duration;

use bytes::Bytes;
use castrum_backup::snapshot::SCRIPT_PROLOGUE;
use castrum_model::names::{ComponentName, NodeName};
use castrum_state::text::clean;
use castrum_transport::{Chunk, Session, SshError, Stdin, Streaming, command_line};
use tokio::time::timeout;

/// How long a script may print nothing. Scripts are quiet while they copy or restore, which is slow for large
/// stores.
const IDLE_TIMEOUT: Duration = Duration::from_mins(20);
/// How many trailing bytes of a script's stderr are retained.
const STDERR_TAIL_BYTES: usize = 2000;

#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    #[error("SSH session to {node} failed")]
    Session { node: NodeName, source: Box<SshError> },
    #[error("{node} sent no output for {seconds} seconds")]
    IdleTimeout { node: NodeName, seconds: u64 },
    #[error("the {script_name} script of {component} failed on {node}: {stderr}")]
    Failed {
        script_name: &'static str,
        component: ComponentName,
        node: NodeName,
        /// The last line of the script's stderr, and its exit status.
        stderr: String,
    },
}

impl ScriptError {
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Session { source, .. } => source.hint(),
            Self::IdleTimeout { .. } => Some("try again".to_owned()),
            Self::Failed { component, node, .. } => {
                Some(format!("run `castrum node logs {node} {component}` for details"))
            }
        }
    }
}

/// Runs the scripts of one component on one node.
pub struct ScriptRunner<'a> {
    pub session: Session,
    pub node: &'a NodeName,
    pub component: &'a ComponentName,
}

/// The output of a running script.
pub struct ScriptOutput<'a> {
    runner: &'a ScriptRunner<'a>,
    script_name: &'static str,
    streaming: Streaming,
    stderr_tail: Vec<u8>,
}

impl ScriptOutput<'_> {
    fn last_stderr_line(&self) -> Option<String> {
        let stderr = String::from_utf8_lossy(&self.stderr_tail);
        stderr.lines().map(str::trim).rfind(|line| !line.is_empty()).map(clean)
    }

    /// Returns the next chunk of stdout, or `None` at the end. Fails if the script exits with an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ScriptError> {
        let ScriptRunner { node, component, .. } = *self.runner;
        let timed_out = |_| ScriptError::IdleTimeout { node: node.clone(), seconds: IDLE_TIMEOUT.as_secs() };
        loop {
            let chunk = timeout(IDLE_TIMEOUT, self.streaming.next()).await.map_err(timed_out)?;
            match chunk.map_err(|source| self.runner.session_error(source))? {
                None => return Ok(None),
                Some(Chunk::Stdout(bytes)) => return Ok(Some(bytes)),
                Some(Chunk::Stderr(bytes)) => {
                    self.stderr_tail.extend_from_slice(&bytes);
                    self.stderr_tail.drain(..self.stderr_tail.len().saturating_sub(STDERR_TAIL_BYTES));
                }
                Some(Chunk::Exit(status)) if status.is_success() => {}
                Some(Chunk::Exit(status)) => {
                    let stderr =
                        format!("{} ({status})", self.last_stderr_line().as_deref().unwrap_or("no output"));
                    let script_name = self.script_name;
                    let component = component.clone();
                    let node = node.clone();
                    return Err(ScriptError::Failed { script_name, component, node, stderr });
                }
            }
        }
    }
}

impl ScriptRunner<'_> {
    /// Starts `script` with the environment `variables`. `suffix` continues the shell command, for example with a
    /// redirection.
    pub async fn start(
        &self,
        script_name: &'static str,
        script: &str,
        variables: &[(&str, &str)],
        suffix: &str,
        stdin: impl Into<Stdin>,
    ) -> Result<ScriptOutput<'_>, ScriptError> {
        let failed = |source| self.session_error(source);
        let mut words = vec!["env".to_owned()];
        words.extend(variables.iter().map(|(name, value)| format!("{name}={value}")));
        words.extend(["sh", "-euc", script].map(String::from));
        let line = command_line(&words).map_err(failed)?;
        let command = self.session.as_root(&format!("{SCRIPT_PROLOGUE}{line} {suffix}")).map_err(failed)?;
        let streaming = self.session.exec_streaming(&command, stdin).await.map_err(failed)?;
        Ok(ScriptOutput { runner: self, script_name, streaming, stderr_tail: Vec::new() })
    }

    /// Runs `script` to its end, and returns its stdout.
    pub async fn run(
        &self,
        script_name: &'static str,
        script: &str,
        variables: &[(&str, &str)],
        stdin: Stdin,
    ) -> Result<String, ScriptError> {
        let mut output = self.start(script_name, script, variables, "", stdin).await?;
        let mut stdout = Vec::new();
        while let Some(bytes) = output.next().await? {
            stdout.extend_from_slice(&bytes);
        }
        Ok(String::from_utf8_lossy_owned(stdout))
    }

    fn session_error(&self, source: SshError) -> ScriptError {
        ScriptError::Session { node: self.node.clone(), source: Box::new(source) }
    }
}
