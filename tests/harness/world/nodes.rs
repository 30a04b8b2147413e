//! Runs commands on nodes through `castrum node ssh`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{RunOutput, TestCluster};

const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);

/// The systemd invocation ID of each Castrum unit, by node and unit name. The ID changes on every restart.
pub type Units = BTreeMap<(String, String), String>;

impl TestCluster {
    /// Runs a command on a node, and returns its exit code and output even if it fails.
    pub fn try_ssh(&self, node: &str, command: &str) -> RunOutput {
        self.start(&["node", "ssh", node, "--", command]).wait(COMMAND_TIMEOUT)
    }

    /// Runs a command on a node, asserts that it succeeds, and returns its stdout.
    pub fn ssh(&self, node: &str, command: &str) -> String {
        let ran = self.try_ssh(node, command);
        assert_eq!(ran.code, 0, "`{command}` on {node}\n{}", ran.tail());
        ran.stdout
    }

    /// Runs a command as root: through `nsenter` on a `local` machine, which is faster, else over SSH.
    fn as_root(&self, node: &str, command: &str) -> String {
        if self.machine_dir(node).is_dir() {
            self.exec(node, command)
        } else {
            self.ssh(node, &format!("sudo {command}"))
        }
    }

    /// Returns the invocation ID of every Castrum unit on every node, and asserts that all are active.
    pub fn units(&self) -> Units {
        let mut units = Units::new();
        for node in self.nodes() {
            let shown = self
                .as_root(node, "systemctl show 'castrum-*.service' --property=Id,InvocationID,ActiveState");
            for block in shown.split("\n\n") {
                let field =
                    |name: &str| block.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
                assert_eq!(field("ActiveState="), "active", "{} on {node}", field("Id="));
                units.insert((node.clone(), field("Id=").to_owned()), field("InvocationID=").to_owned());
            }
        }
        assert!(units.len() > self.nodes().len() * 2, "{units:?}");
        units
    }
}
