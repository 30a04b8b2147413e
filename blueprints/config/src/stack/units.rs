//! The parts of a systemd unit that Castrum generates: the unit of a task, and commands that prepare the kernel.

use castrum_model::manifest::SYSCTL_DIR;
use castrum_model::settings::plain_text;
use serde_json::Value;

use super::Component;

/// The key of [`TASK_UNIT`] among the stack's files. It cannot collide with a relative path.
pub(super) const TASK_UNIT_PATH: &str = "//task.service";
/// The path of a task's script in the component's config tree.
const TASK_SCRIPT: &str = "task.sh";
/// Holds the former value of each parameter that a unit changed. The `ssh` provider restores them when it releases a host.
const ORIGINAL_SYSCTL_DIR: &str = "/var/lib/castrum/original-sysctls";

pub(super) const TASK_UNIT: &str = "\
[Unit]
Description=Castrum {{component}}
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=oneshot
RemainAfterExit=yes
Restart=on-failure
RestartSec=1
ExecStart=/bin/sh -eu {{config}}/task.sh
ExecReload=/bin/sh -eu {{config}}/task.sh

[Install]
WantedBy=multi-user.target
";

/// Turns a component's `task` into a config file and a unit, so that no other code distinguishes tasks.
pub(super) fn expand_task(component: &mut Component, report: &mut impl FnMut(&str)) {
    let Some(script) = component.task.take() else { return };
    if component.unit.replace(TASK_UNIT_PATH.to_owned()).is_some() {
        report("has both a `unit` and a `task`; remove one of them");
    }
    if component.config.insert(TASK_SCRIPT.to_owned(), script).is_some() {
        report(&format!("the config file `{TASK_SCRIPT}` is reserved for the `task`; rename the file"));
    }
}

/// Checks `sysctls` and `modules`. Their characters are limited to those that need no escaping in a unit.
pub(super) fn check(component: &Component, report: &mut impl FnMut(&str)) {
    let is_plain = |text: &str, punctuation: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    };
    if component.unit.is_none() && !component.kernel_setup().is_empty() {
        report("has `sysctls` or `modules`, but neither a `unit` nor a `task` that would apply them");
    }
    for module in component.modules.iter().filter(|module| !is_plain(module, "_-")) {
        report(&format!("`modules`: `{module}` is not the name of a kernel module"));
    }
    for (key, value) in &component.sysctls {
        if !is_plain(key, "._-") {
            report(&format!("`sysctls`: `{key}` is not a name such as `net.ipv4.ip_forward`"));
        }
        if !(value.is_number() || value.as_str().is_some_and(|text| is_plain(text, " ,._-"))) {
            report(&format!("`sysctls`: set `{key}` to a number, or to letters, digits, spaces and `,._-`"));
        }
    }
}

impl Component {
    /// The unit lines that load `modules` and then set `sysctls`; empty if there are neither.
    ///
    /// The prefix `+` runs a command as root outside the unit's sandbox, and `-` ignores its failure
    /// (systemd.service(5), "Command lines").
    pub fn kernel_setup(&self) -> String {
        let modules = self.modules.iter().map(|module| format!("ExecStartPre=-+modprobe -q {module}\n"));
        let mut commands: String = modules.collect();
        if !self.sysctls.is_empty() {
            commands.extend([
                format!("ExecStartPre=+mkdir -p {SYSCTL_DIR}/%N {ORIGINAL_SYSCTL_DIR}\n"),
                format!("ExecStopPost=+rm -rf {SYSCTL_DIR}/%N\n"),
            ]);
            commands.extend(self.sysctls.iter().map(|(key, value)| sysctl(key, value)));
        }
        if commands.is_empty() { commands } else { format!("[Service]\n{commands}\n") }
    }
}

/// Sets a parameter, and registers it for repair by the node agent. Writes only a value that differs, because many
/// parameters are read-only in a container.
fn sysctl(key: &str, value: &Value) -> String {
    let path = format!("/proc/sys/{}", key.replace('.', "/"));
    let original = format!("{ORIGINAL_SYSCTL_DIR}/{key}");
    let value = plain_text(value);
    format!(
        "ExecStartPre=+/bin/sh -ec 'if ! grep -qxF -e \"{value}\" {path}; then \
         [ -s {original} ] || cat {path} > {original}; echo \"{value}\" > {path}; fi; \
         echo \"{value}\" > {SYSCTL_DIR}/%N/{key}'\n"
    )
}
