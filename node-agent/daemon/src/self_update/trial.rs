//! The state of a self-update, in one-line files that the agent's systemd unit also reads and writes.
//!
//! The trial file contains `DIGEST STARTS`. It is renamed when the update is rolled back.

use std::fs;
use std::path::Path;

use castrum_agent_core::{AgentDue, agent_due};
use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::status::GivenUp;

use crate::host::files::{
    FileError, digest_of, parent, read_if_there, remove, rename_synced, sync_dir, write_whole,
};
use crate::paths::Paths;

/// How often a successor is started before the agent before it comes back; the unit says the same.
const STARTS: u32 = 3;

/// How far one agent after another is on this node.
#[derive(Debug)]
pub struct Succession {
    paths: Paths,
    own: Digest,
    on_trial: bool,
    given_up: Option<GivenUp>,
}

impl Succession {
    /// As it was left: what came of a trial that has ended is settled.
    pub fn open(paths: &Paths) -> Result<Self, FileError> {
        let own = own_program()?;
        Self::of(paths, own)
    }

    fn of(paths: &Paths, own: Digest) -> Result<Self, FileError> {
        let (trial, refused) = (paths.trial(), paths.given_up());
        let on_trial = match read(&trial)? {
            Some((agent, _)) if agent == own => true,
            // The one before was put back, and the machine died before that was written down.
            Some((_, rest)) if rest.parse().is_ok_and(|starts: u32| starts >= STARTS) => {
                rename_synced(&trial, &refused)?;
                false
            }
            // It was not begun with, or somebody brought another program.
            Some(_) | None => {
                remove(&trial)?;
                false
            }
        };
        let given_up = read(&refused)?.map(|(agent, rest)| {
            let starts = format!(
                "it was started {rest} times and did not come up; see `journalctl -u castrum-agent` on the node"
            );
            let reason = if rest.parse::<u32>().is_ok() { starts } else { rest };
            GivenUp { agent, reason }
        });
        Ok(Self { paths: paths.clone(), own, on_trial, given_up })
    }

    /// The digest of this agent's program.
    pub fn own(&self) -> &Digest {
        &self.own
    }

    /// Whether this agent has to show that it comes up.
    pub fn is_on_trial(&self) -> bool {
        self.on_trial
    }

    /// The agent that was given up here.
    pub fn given_up(&self) -> Option<&GivenUp> {
        self.given_up.as_ref()
    }

    /// What is to be done when a manifest names `wanted`. Once another is wanted, what was given up is forgotten.
    pub fn due(&mut self, wanted: &Blob) -> Result<Option<Blob>, FileError> {
        if self.given_up.as_ref().is_some_and(|given_up| given_up.agent != wanted.digest) {
            remove(&self.paths.given_up())?;
            self.given_up = None;
        }
        Ok(match agent_due(wanted, &self.own, self.given_up.as_ref()) {
            AgentDue::Succession(blob) => Some(blob.clone()),
            AgentDue::Settled | AgentDue::Resigned(_) => None,
        })
    }

    /// Gives an agent up.
    pub fn give_up(&mut self, given_up: GivenUp) -> Result<(), FileError> {
        let line = format!("{} {}\n", given_up.agent, given_up.reason);
        self.given_up = Some(given_up);
        write_whole(&self.paths.given_up(), line.as_bytes(), 0o600)
    }
}

/// The program on trial has come up.
pub fn pass(paths: &Paths) -> Result<(), FileError> {
    let trial = paths.trial();
    remove(&trial)?;
    sync_dir(parent(&trial))
}

/// Keeps the present program, begins the trial of the next, and gives that its name: the next start of the service is its
/// first.
pub fn begin(paths: &Paths, agent: &Digest) -> Result<(), FileError> {
    let (program, previous) = (paths.program(), paths.previous_program());
    remove(&previous)?;
    fs::hard_link(&program, &previous).map_err(FileError::of("keep", &program))?;
    sync_dir(parent(&previous))?;
    write_whole(&paths.trial(), format!("{agent} 0\n").as_bytes(), 0o600)?;
    rename_synced(&paths.next_program(), &program)
}

/// The digest of the program that runs.
pub fn own_program() -> Result<Digest, FileError> {
    digest_of(Path::new("/proc/self/exe"))
}

/// The digest and the rest of a file's line. One that a power cut tore is as good as none.
fn read(path: &Path) -> Result<Option<(Digest, String)>, FileError> {
    let Some(text) = read_if_there(path)? else { return Ok(None) };
    let text = String::from_utf8_lossy(&text);
    let line = text.trim().split_once(' ');
    Ok(line.and_then(|(agent, rest)| Some((agent.parse().ok()?, rest.to_owned()))))
}

#[cfg(test)]
mod tests;
