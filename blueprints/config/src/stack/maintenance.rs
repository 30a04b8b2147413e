//! The template variable `maintenance`, for the components that update and reboot nodes.

use castrum_model::maintenance::MaintenanceWindow;
use castrum_model::names::SiteName;
use serde::Serialize;

use super::Stack;
use crate::blueprint::Blueprint;
use crate::document::{Code, Problem};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Maintenance {
    pub window: Option<MaintenanceWindow>,
    /// `timeouts.drain`. It is 0 without a window, so that its change then touches no node.
    drain_seconds: u32,
    /// The sites whose nodes install no updates by default.
    exempt_sites: Vec<SiteName>,
}

impl Maintenance {
    pub(super) fn of(blueprint: &Blueprint) -> Self {
        let window = blueprint.maintenance_window().cloned();
        let drain_seconds = if window.is_some() { blueprint.limits.drain_seconds } else { 0 };

        let exempt =
            blueprint.sites.iter().filter(|(_, site)| blueprint.is_offline() || site.provider == "local");
        Self { window, drain_seconds, exempt_sites: exempt.map(|(name, _)| name.clone()).collect() }
    }
}

impl Stack {
    /// Warns of `watch.osUpdates` in a stack that does not update its nodes.
    pub fn check_os_updates(&self, blueprint: &Blueprint) -> Option<Problem> {
        let is_unused = blueprint.watch.os_updates.is_some() && !self.components.contains_key("os-updates");
        let message =
            "this stack has no component `os-updates`, so its nodes install no updates by themselves";
        let hint = "run `castrum upgrade --os --yes` from a timer";
        is_unused.then(|| Problem::new(&["watch", "osUpdates"], Code::Advice, message, hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::check;
    use crate::document::read;
    use crate::stacks;

    fn blueprint(sections: &str) -> Result<Blueprint, String> {
        let text = format!(
            "apiVersion: castrum/v1\nname: demo\nsites: {{ here: {{ provider: local }}, there: {{ provider: sim }} }}\n\
             groups: {{ masters: {{ role: master, site: here }}, agents: {{ role: agent, site: there }} }}\n{sections}"
        );
        let checked = check(&read("test.yaml", text.as_bytes()));
        checked.map(|checked| checked.blueprint).map_err(|findings| findings.render())
    }

    #[test]
    fn local_and_offline_nodes_are_exempt() {
        let exempt = |sections: &str| Maintenance::of(&blueprint(sections).unwrap()).exempt_sites.len();
        let signer = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIFcLJflfi+dGFlV+OkM9tsWo23S1bFqPfjfqo971jO2X";
        assert_eq!([exempt(""), exempt(&format!("bundle: {{ signers: ['{signer}'] }}"))], [1, 2]);
    }

    #[test]
    fn former_name_of_the_window_means_the_same_but_not_beside_the_new_one() {
        let new = "maintenance: { schedule: '@weekly' }\n";
        let former = "watch: { osUpdates: { schedule: '@weekly' } }\n";
        let with_former = blueprint(former).unwrap();

        assert_eq!(Maintenance::of(&with_former), Maintenance::of(&blueprint(new).unwrap()));
        assert!(blueprint(&[new, former].concat()).unwrap_err().contains("only one window"));
        assert!(Stack::read(&stacks::example()).unwrap().check_os_updates(&with_former).is_some());
    }
}
