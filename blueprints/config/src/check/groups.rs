//! Validates node groups and converts them to their validated form.

use castrum_model::diagnostic::{did_you_mean, quote};

use super::Validator;
use crate::blueprint::Group;
use crate::document::Code;
use crate::document::formats::parse_taint;
use crate::document::path::{Step, steps};
use crate::document::raw::{FieldValue, RawGroup};
use crate::open_port::OpenPort;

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
    pub(super) fn group(&mut self, group: &RawGroup) {
        self.check_group_site(group);
        self.check_group_name(group);
        self.machines(group);
        self.autoscale(group);
        self.unsupported_fields(group);
        let at = |key| [Step::Key("groups"), Step::Key(&group.name), Step::Key(key)];
        self.check_unique(&at("zones"), group.zones.iter().map(Some), |zone| (*zone).clone());
        self.check_unique(&at("openPorts"), group.open_ports.iter().cloned(), OpenPort::to_string);
        self.disks(group);
        self.taints(group);
        self.cloud_init(group);
        self.hooks(group);
        for key in group.labels.keys().filter(|key| key.starts_with("castrum")) {
            let message = format!("the label {} is reserved for Castrum", quote(key));
            let path = steps!["groups", group.name.as_str(), "labels", key.as_str()];
            self.key_error(Code::Reserved, path, &message, "labels that begin with `castrum` are reserved");
        }
    }

    fn hooks(&mut self, group: &RawGroup) {
        let Some(hooks) = &group.hooks else { return };
        let path = steps!["groups", group.name.as_str(), "hooks"];
        let ready = self.raw.limits.ready_seconds;
        if hooks.before.is_none() && hooks.after.is_none() {
            self.key_error(Code::MissingKey, path, "`hooks` has no command", "add `before` or `after`");
        } else if !(1..ready).contains(&hooks.timeout_seconds) {
            let message = format!("`hooks.timeout` must be above 0 and below `timeouts.ready` ({ready} s)");
            let hint = "change `hooks.timeout`, or raise `timeouts.ready`";
            self.key_error(Code::Conflict, path, &message, hint);
        }
    }

    /// Kubernetes rejects a node with two taints that have the same key and effect.
    fn taints(&mut self, group: &RawGroup) {
        let taints = || group.taints.iter().map(|taint| parse_taint(taint));
        let identities = taints().map(|taint| taint.map(|(key, effect)| format!("{key}:{effect}")));
        self.check_unique(steps!["groups", group.name.as_str(), "taints"], identities, String::clone);
        for (index, taint) in taints().enumerate() {
            if let Some((key, _)) = taint.filter(|(key, _)| key.starts_with("castrum")) {
                let message = format!("the taint {} is reserved for Castrum", quote(key));
                let path = steps!["groups", group.name.as_str(), "taints", index];
                self.error(Code::Reserved, path, &message, "taints that begin with `castrum` are reserved");
            }
        }
    }

    fn check_group_site(&mut self, group: &RawGroup) {
        let name = group.name.as_str();
        let sites = self.sites.len();
        match &group.site {
            FieldValue::Valid(site) if sites > 0 && !self.sites.contains_key(site.as_str()) => {
                let known: Vec<String> = self.sites.keys().take(8).map(|known| quote(known)).collect();
                let hint = did_you_mean(site, self.sites.keys().copied())
                    .unwrap_or_else(|| format!("the sites are {}", known.join(", ")));
                let message = format!("unknown site {}", quote(site));
                self.error(Code::UnknownReference, steps!["groups", name, "site"], &message, &hint);
            }
            FieldValue::Absent if sites > 1 => {
                let message =
                    format!("`groups.{name}` needs a `site`, because the blueprint has {sites} sites");
                let hint = format!("add `site: {}`", self.raw.sites[0].name);
                self.error(Code::MissingKey, steps!["groups", name], &message, &hint);
            }
            _ => {}
        }
    }

    fn check_group_name(&mut self, group: &RawGroup) {
        let path = steps!["groups", group.name.as_str()];
        if group.name == ALL {
            let message = format!("a group cannot be named `{ALL}`");
            self.error(Code::Reserved, path, &message, "commands use that name to select all groups");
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
            self.error(Code::BadName, path, &message, &hint);
        }
        let Some(other) = self.group_with_node(&group.name) else { return };
        let message =
            format!("group {} has the same name as a node of group {}", quote(&group.name), quote(&other));
        self.error(Code::DuplicateValue, path, &message, "choose a name that does not end in a number");
    }

    fn group_with_node(&self, name: &str) -> Option<String> {
        let (group, digits) = name.rsplit_once('-')?;
        let number: u32 = digits.parse().ok()?;
        let count = self.count(self.groups.get(group)?)?;
        (number.to_string() == digits && (1..=count).contains(&number)).then(|| group.to_owned())
    }

    fn disks(&mut self, group: &RawGroup) {
        let mounts = || group.disks.iter().map(|disk| disk.as_ref().map(|disk| disk.mount.as_str()));
        self.check_unique(steps!["groups", group.name.as_str(), "disks"], mounts(), ToString::to_string);
        for (index, mount) in mounts().enumerate() {
            let Some(mount) = mount else { continue };
            let is_below = |dir: &&str| mount == *dir || mount.starts_with(&format!("{dir}/"));
            if SYSTEM_DIRS.iter().any(is_below) || SYSTEM_ROOTS.contains(&mount) {
                let path = steps!["groups", group.name.as_str(), "disks", index, "mount"];
                let message = format!("a disk cannot be mounted on the system directory {}", quote(mount));
                let hint = "choose a directory such as `/data` or `/var/lib/data`";
                self.error(Code::Reserved, path, &message, hint);
            }
        }
    }

    /// Builds the validated group. Returns `None` only if the group has an error.
    pub(super) fn build_group(&self, group: &RawGroup) -> Option<Group> {
        let machines = match &group.machines {
            FieldValue::Valid(machines) => {
                machines.iter().map(|host| host.valid().cloned()).collect::<Option<Vec<_>>>()?
            }
            FieldValue::Absent => Vec::new(),
            FieldValue::Invalid => return None,
        };

        Some(Group {
            role: group.role?,
            site: self.site(group)?.name.parse().ok()?,
            count: self.count(group)?,
            autoscale: group.autoscale.valid().map(|autoscale| autoscale.settings),
            architecture: group.architecture,
            os: group.os.clone(),
            image: group.image.clone(),
            size: group.size,
            disks: group.disks.iter().cloned().collect::<Option<_>>()?,
            zones: group.zones.clone(),
            open_ports: group.open_ports.iter().cloned().collect::<Option<_>>()?,
            labels: group.labels.clone(),
            taints: group.taints.clone(),
            schedulable: group.schedulable,
            ingress: group.ingress,
            settings: group.settings.clone(),
            host: self.site(group)?.host.merged_with(&group.host),
            cloud_init: group.cloud_init.clone(),
            hooks: group.hooks.clone(),
            machines,
        })
    }
}
