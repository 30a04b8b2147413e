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
    /// A node that runs the agent `old`, with `new` laid down beside it.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(dir.path());
        make_dir(&paths.state()).unwrap();
        make_dir(paths.program().parent().unwrap()).unwrap();
        fs::write(paths.program(), "old").unwrap();
        fs::write(paths.next_program(), "new").unwrap();
        Self { _dir: dir, paths }
    }

    /// What the service manager does before it starts the agent: which program it starts then.
    fn starts(&self) -> String {
        let (_, unit) = AGENT_UNIT.split_once("ExecStartPre=").unwrap();
        let line = unit.replace("\\\n", " ");
        let script = line.split('\'').nth(1).unwrap().replace("$$", "$");
        let state = self.paths.state().display().to_string();
        let program = self.paths.program().display().to_string();
        let script = script.replace(STATE_DIR, &state).replace(AGENT_FILE, &program);
        let ended = Command::new("/bin/sh").args(["-c", &script]).output().unwrap();
        assert!(ended.status.success() && ended.stderr.is_empty(), "{ended:?}");
        fs::read_to_string(self.paths.program()).unwrap()
    }

    /// What an agent with this program finds.
    fn opened(&self, program: &str) -> Succession {
        Succession::of(&self.paths, blob(program).digest).unwrap()
    }
}

#[test]
fn what_does_not_come_up_is_replaced_by_the_one_before_without_help_of_either() {
    let node = Node::new();
    assert_eq!(node.starts(), "old", "there is no trial");
    begin(&node.paths, &blob("new").digest).unwrap();
    for start in 1..=STARTS {
        assert_eq!(node.starts(), "new", "start {start}");
    }
    assert_eq!(node.starts(), "old");
    assert_eq!(node.starts(), "old");
    let mut old = node.opened("old");
    assert!(!old.is_on_trial());
    let given_up = old.given_up().unwrap();
    assert_eq!(given_up.agent, blob("new").digest);
    assert!(given_up.reason.contains("started 3 times"), "{}", given_up.reason);
    assert_eq!(old.due(&blob("new")).unwrap(), None, "it is not tried again");
    assert_eq!(node.opened("old").due(&blob("new")).unwrap(), None, "nor by the next process");
    assert_eq!(old.due(&blob("third")).unwrap(), Some(blob("third")));
    assert_eq!(
        node.opened("old").due(&blob("new")).unwrap(),
        Some(blob("new")),
        "another was wanted meanwhile"
    );
}

#[test]
fn what_comes_up_stays() {
    let node = Node::new();
    begin(&node.paths, &blob("new").digest).unwrap();
    assert_eq!(node.starts(), "new");
    let mut new = node.opened("new");
    assert!(new.is_on_trial() && new.given_up().is_none());
    pass(&node.paths).unwrap();
    for _ in 0..2 * STARTS {
        assert_eq!(node.starts(), "new");
    }
    assert!(!node.opened("new").is_on_trial());
    assert_eq!(new.due(&blob("new")).unwrap(), None);
    assert_eq!(fs::read_to_string(node.paths.previous_program()).unwrap(), "old");
}

#[test]
fn a_power_cut_between_any_two_steps_loses_neither_program() {
    let node = Node::new();
    // The trial was written down, and the program had not its name yet.
    write_whole(&node.paths.trial(), format!("{} 0\n", blob("new").digest).as_bytes(), 0o600).unwrap();
    assert_eq!(node.starts(), "old");
    let mut old = node.opened("old");
    assert!(!old.is_on_trial() && old.given_up().is_none() && !node.paths.trial().exists());
    assert_eq!(old.due(&blob("new")).unwrap(), Some(blob("new")));
    // The one before was put back, and that was not written down yet.
    write_whole(&node.paths.trial(), format!("{} 3\n", blob("new").digest).as_bytes(), 0o600).unwrap();
    assert_eq!(node.opened("old").given_up().unwrap().agent, blob("new").digest);
    // A file was torn.
    for torn in ["", "x", "12 34"] {
        fs::write(node.paths.trial(), torn).unwrap();
        assert!(!node.opened("old").is_on_trial(), "{torn:?}");
    }
}

#[test]
fn the_reason_is_kept_in_a_line() {
    let node = Node::new();
    let given_up = GivenUp { agent: blob("new").digest, reason: "it cannot go on: 3 reasons".to_owned() };
    node.opened("old").give_up(given_up.clone()).unwrap();
    assert_eq!(node.opened("old").given_up(), Some(&given_up));
}
