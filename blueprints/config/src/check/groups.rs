//! Validates node groups and converts them to their validated form.

use castrum_model::diagnostic::quote;
use castrum_model::network::Port;

use super::Validator;
use crate::blueprint::Group;
use crate::document::Code;
use crate::document::path::{Step, steps};
use crate::document::raw::{FieldValue, RawBlueprint, RawGroup};

/// The maximum length of a node name.
const MAX_NODE_NAME_LEN: usize = 40;
/// The reserved group name that commands interpret as all groups.
const ALL: &str = "all";
/// Directories on or below which no disk may be mounted.
const SYSTEM_DIRS: [&str; 13] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib64",
    "/opt/castrum",
    "/proc",
    "/run",
    "/sbin",
    "/sys",
    "/tmp",
    "/usr",
];
/// Directories that are needed before disks are mounted. Disks may be mounted below them, but not on them.
const SYSTEM_ROOTS: [&str; 4] = ["/opt", "/root", "/var", "/var/lib"];

impl Validator<'_> {
    /// Runs all checks for one group.
    pub(super) fn group(&mut self, group: &RawGroup) {
        self.check_group_site(group);
        self.check_group_name(group);
        self.machines(group);
        self.unsupported_fields(group);
        let at = |key| [Step::Key("groups"), Step::Key(&group.name), Step::Key(key)];
        self.check_unique(&at("zones"), group.zones.iter().map(Some), |zone| (*zone).clone());
        self.check_unique(&at("openPorts"), group.open_ports.iter().copied(), |port| port_text(*port));
        self.disks(group);
        for key in group.labels.keys().filter(|key| key.starts_with("castrum")) {
            let message = format!("the label {} is reserved for Castrum", quote(key));
            let path = steps!["groups", group.name.as_str(), "labels", key.as_str()];
            self.key_error(Code::Reserved, path, message, "labels that begin with `castrum` are reserved");
        }
    }

    fn check_group_name(&mut self, group: &RawGroup) {
        let path = steps!["groups", group.name.as_str()];
        if group.name == ALL {
            let message = format!("a group cannot be named `{ALL}`");
            self.error(
                Code::Reserved,
                path,
                message,
                "commands use that name to select all groups".to_owned(),
            );
        }
        let Some(count) = self.count(group) else { return };
        let longest = group.name.len() + 1 + count.to_string().len();
        if group.name.len() <= MAX_NODE_NAME_LEN && longest > MAX_NODE_NAME_LEN {
            let message =
                format!("the node `{}-{count}` would have a name of {longest} characters", group.name);
            let max_group_len = MAX_NODE_NAME_LEN - 1 - count.to_string().len();
            let hint = format!(
                "node names are limited to {MAX_NODE_NAME_LEN} characters: shorten the group name to at most {max_group_len}"
            );
            self.error(Code::BadName, path, message, hint);
        }
        let Some(other) = self.group_with_node(&group.name) else { return };
        let message =
            format!("group {} has the same name as a node of group {}", quote(&group.name), quote(&other));
        self.error(
            Code::DuplicateValue,
            path,
            message,
            "choose a name that does not end in a number".to_owned(),
        );
    }

    /// Returns the group that has a node with this name.
    fn group_with_node(&self, name: &str) -> Option<String> {
        let (group, digits) = name.rsplit_once('-')?;
        let number: u32 = digits.parse().ok()?;
        let count = self.count(self.groups.get(group)?)?;
        (number.to_string() == digits && (1..=count).contains(&number)).then(|| group.to_owned())
    }

    fn disks(&mut self, group: &RawGroup) {
        let mounts = || group.disks.iter().map(|disk| disk.as_ref().map(|disk| disk.mount.as_str()));
        self.check_unique(steps!["groups", group.name.as_str(), "disks"], mounts(), |mount| {
            (*mount).to_owned()
        });
        for (index, mount) in mounts().enumerate() {
            let Some(mount) = mount else { continue };
            let is_below = |dir: &&str| mount == *dir || mount.starts_with(&format!("{dir}/"));
            if SYSTEM_DIRS.iter().any(is_below) || SYSTEM_ROOTS.contains(&mount) {
                let path = steps!["groups", group.name.as_str(), "disks", index, "mount"];
                let message = format!("a disk cannot be mounted on the system directory {}", quote(mount));
                self.error(
                    Code::Reserved,
                    path,
                    message,
                    "choose a directory such as `/data` or `/var/lib/data`".to_owned(),
                );
            }
        }
    }
}

fn port_text(port: Port) -> String {
    format!("{}/{}", port.number, port.protocol.as_str())
}

/// Builds the validated group. Returns `None` only if the group has an error.
pub(super) fn group(group: &RawGroup, raw: &RawBlueprint) -> Option<Group> {
    let site = match (&group.site, raw.sites.as_slice()) {
        (FieldValue::Valid(name), _) => name,
        (FieldValue::Absent, [only]) => &only.name,
        _ => return None,
    };
    let machines = match &group.machines {
        FieldValue::Valid(machines) => machines.iter().cloned().collect::<Option<Vec<_>>>()?,
        FieldValue::Absent => Vec::new(),
        FieldValue::Invalid => return None,
    };
    let count = match group.count {
        FieldValue::Valid(count) => count,
        FieldValue::Absent if machines.is_empty() => 1,
        FieldValue::Absent => u32::try_from(machines.len()).ok()?,
        FieldValue::Invalid => return None,
    };
    Some(Group {
        role: group.role?,
        site: site.parse().ok()?,
        count,
        size: group.size,
        disks: group.disks.iter().cloned().collect::<Option<_>>()?,
        zones: group.zones.clone(),
        open_ports: group.open_ports.iter().copied().collect::<Option<_>>()?,
        labels: group.labels.clone(),
        machines,
    })
}
