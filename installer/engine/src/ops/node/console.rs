//! Reads a node's console through its provider, which needs neither the platform nor the node's network.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::boot_log::BootLog;
use castrum_model::names::{NodeName, ResourcePath};
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_provider::{Failure, Provider};

use crate::access::boot::read_log;
use crate::access::node::NodeMachine;

/// How often a followed console is read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The console of one node.
pub struct NodeConsole {
    provider: Arc<dyn Provider>,
    machine: ResourcePath,
    /// The result of the latest read.
    pub log: BootLog,
}

impl NodeConsole {
    /// Reads the console for the first time. Takes no lock, so it works during an `apply`. With `follow`, fails for a console that
    /// cannot be followed.
    pub async fn open(context: &Context, node: &NodeName, follow: bool) -> Result<Self, Error> {
        let NodeMachine { provider, path, .. } = NodeMachine::find(context, node).await?;
        let Some(console) = provider.console() else {
            let name = provider.capabilities().provider;
            return Err(Error::usage(format!("the provider `{name}` cannot read the console of {node}"))
                .hint(format!("if the node is reachable, run `castrum node logs {node}`")));
        };
        if follow {
            context.require_machines("have no console to follow")?;
        }
        let log = read_log(console, &path).await.map_err(|failure| read_error(&path, failure))?;
        Ok(Self { provider, machine: path, log })
    }

    /// Waits briefly, and returns the lines that were added since the latest read.
    pub async fn next_lines(&mut self) -> Result<&[String], Error> {
        tokio::time::sleep(POLL_INTERVAL).await;
        let console = self.provider.console().expect("the provider had a console when it was opened");
        match read_log(console, &self.machine).await {
            Ok(log) => {
                let previous = std::mem::replace(&mut self.log, log);
                Ok(new_lines(&previous.console, &self.log.console))
            }
            Err(failure) if failure.class.is_retryable() => {
                tracing::warn!(cause = failure.message, "failed to read the console; trying again");
                Ok(&[])
            }
            Err(failure) => Err(read_error(&self.machine, failure)),
        }
    }
}

fn read_error(machine: &ResourcePath, failure: Failure) -> Error {
    Error::from_failure(&format!("failed to read the console of {}: ", machine.name), failure)
}

/// The lines of `current` that follow its longest overlap with `previous`. Both are windows on the same output: the first line of
/// a window may be cut, and its last line may be incomplete. A line that has grown counts as new.
fn new_lines<'a>(previous: &[String], current: &'a [String]) -> &'a [String] {
    let Some((last, complete)) = previous.split_last() else { return current };
    for start in 0..=complete.len() {
        let overlap = &complete[start..];
        let Some(line) = current.get(overlap.len()) else { continue };
        let mut pairs = overlap.iter().zip(current);
        let matches =
            pairs.next().is_none_or(|(old, new)| old.ends_with(new)) && pairs.all(|(old, new)| old == new);
        if matches && line.starts_with(last) {
            return &current[overlap.len() + usize::from(line == last)..];
        }
    }
    current
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn following_prints_each_line_once() {
        let lines = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        for (previous, current, expected) in [
            ("", "a b", "a b"),
            ("a b", "a b", ""),
            ("a b c", "b c d e", "d e"),
            ("a a", "a a a", "a"),
            ("first second third", "cond third fourth", "fourth"),
            ("a log", "a login", "login"),
            ("a b c", "rebooted", "rebooted"),
            ("a b", "", ""),
        ] {
            assert_eq!(
                new_lines(&lines(previous), &lines(current)),
                lines(expected),
                "{previous} -> {current}"
            );
        }
    }
}
