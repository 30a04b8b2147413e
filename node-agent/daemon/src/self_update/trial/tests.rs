//! Tests the trial files together with the shell command in the agent's systemd unit.

use std::process::Command;

use castrum_config::user_data::AGENT_UNIT;
use castrum_model::boot::AGENT_FILE;
use castrum_model::manifest::STATE_DIR;

use super::*;
use crate::host::files::make_dir;

struct Node {
    _dir: tempfile::TempDir,
    paths: Paths,
}

fn blob(text: &str) -> Blob {
    Blob { digest: Digest::of(text.as_bytes()), size: 3 }
}

impl Node {
    /// A node that runs the agent `old` and has `new` staged.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(dir.path());
        make_dir(&paths.state()).unwrap();
        make_dir(paths.binary().parent().unwrap()).unwrap();
        fs::write(paths.binary(), "old").unwrap();
        fs::write(paths.next_binary(), "new").unwrap();
        Self { _dir: dir, paths }
    }

    /// Runs the unit's `ExecStartPre` script, and returns the binary that systemd would start.
    fn starts(&self) -> String {
        let (_, unit) = AGENT_UNIT.split_once("ExecStartPre=").unwrap();
        let line = unit.replace("\\\n", " ");
        let script = line.split('\'').nth(1).unwrap().replace("$$", "$");
        let state = self.paths.state().display().to_string();
        let binary = self.paths.binary().display().to_string();
        let script = script.replace(STATE_DIR, &state).replace(AGENT_FILE, &binary);
        let ended = Command::new("/bin/sh").args(["-c", &script]).output().unwrap();
        assert!(ended.status.success() && ended.stderr.is_empty(), "{ended:?}");
        fs::read_to_string(self.paths.binary()).unwrap()
    }

    /// Loads the self-update state as the given binary would see it.
    fn opened(&self, binary: &str) -> SelfUpdateState {
        SelfUpdateState::open_as(&self.paths, blob(binary).digest).unwrap()
    }
}

#[test]
fn systemd_unit_restores_the_previous_agent_after_failed_starts() {
    let node = Node::new();
    assert_eq!(node.starts(), "old", "there is no trial");
    begin(&node.paths, &blob("new").digest).unwrap();
    for start in 1..=MAX_STARTS {
        assert_eq!(node.starts(), "new", "start {start}");
    }
    assert_eq!(node.starts(), "old");
    assert_eq!(node.starts(), "old");
    let mut old = node.opened("old");
    assert!(!old.is_on_trial());
    let failed = old.failed_update().unwrap();
    assert_eq!(failed.agent, blob("new").digest);
    assert!(failed.reason.contains("after 3 starts"), "{}", failed.reason);
    assert_eq!(old.needed_update(&blob("new")).unwrap(), None, "the failed binary is not tried again");
    assert_eq!(
        node.opened("old").needed_update(&blob("new")).unwrap(),
        None,
        "the next agent process does not retry the failed binary either"
    );
    assert_eq!(old.needed_update(&blob("third")).unwrap(), Some(blob("third")));
    assert_eq!(
        node.opened("old").needed_update(&blob("new")).unwrap(),
        Some(blob("new")),
        "the failure is cleared after another binary was desired"
    );
}

#[test]
fn new_agent_stays_after_passing_its_trial() {
    let node = Node::new();
    begin(&node.paths, &blob("new").digest).unwrap();
    assert_eq!(node.starts(), "new");
    let mut new = node.opened("new");
    assert!(new.is_on_trial() && new.failed_update().is_none());
    pass(&node.paths).unwrap();
    for _ in 0..2 * MAX_STARTS {
        assert_eq!(node.starts(), "new");
    }
    assert!(!node.opened("new").is_on_trial());
    assert_eq!(new.needed_update(&blob("new")).unwrap(), None);
    assert_eq!(fs::read_to_string(node.paths.previous_binary()).unwrap(), "old");
}

#[test]
fn power_loss_at_any_step_leaves_a_usable_agent() {
    let node = Node::new();
    // The trial was recorded, but the new binary was not moved into place.
    write_atomic(&node.paths.trial(), format!("{} 0\n", blob("new").digest).as_bytes(), 0o600).unwrap();
    assert_eq!(node.starts(), "old");
    let mut old = node.opened("old");
    assert!(!old.is_on_trial() && old.failed_update().is_none() && !node.paths.trial().exists());
    assert_eq!(old.needed_update(&blob("new")).unwrap(), Some(blob("new")));
    // The previous binary was restored, but that was not recorded.
    write_atomic(&node.paths.trial(), format!("{} 3\n", blob("new").digest).as_bytes(), 0o600).unwrap();
    assert_eq!(node.opened("old").failed_update().unwrap().agent, blob("new").digest);
    // The trial file is corrupt.
    for torn in ["", "x", "12 34"] {
        fs::write(node.paths.trial(), torn).unwrap();
        assert!(!node.opened("old").is_on_trial(), "{torn:?}");
    }
}

#[test]
fn failure_reason_is_persisted() {
    let node = Node::new();
    let failed =
        FailedAgentUpdate { agent: blob("new").digest, reason: "it cannot go on: 3 reasons".to_owned() };
    node.opened("old").record_failure(failed.clone()).unwrap();
    assert_eq!(node.opened("old").failed_update(), Some(&failed));
}
