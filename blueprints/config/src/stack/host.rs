//! Adds the component `host`, which applies the blueprint's host settings, to the stack.
//!
//! The settings reach templates only as values of `node.host`, so Handlebars never expands user content.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use castrum_model::manifest::Assertion;
use castrum_model::names::{ComponentName, Role};
use castrum_model::preflight::{ComponentRequirements, KernelRequirement};
use castrum_model::resource::ListedHost;
use castrum_model::settings::plain_text;

use super::units::TASK_UNIT_PATH;
use super::{Category, CheckTemplate, Component, RestartTriggers, Stack, StackError, container_ranges};
use crate::blueprint::{Blueprint, NodeKind};
use crate::host::{COMPONENT as NAME, HostConfig};
use crate::host_variables::lowest_mtu;

const SCRIPT: &str = include_str!("host/host.sh");
const SETTINGS: &str = include_str!("host/settings.hbs");
const UNIT: &str = include_str!("host/unit.service.hbs");

/// The destinations that never use the proxy. The private ranges cover nodes whose addresses a provider chooses.
const DIRECT: &str = "localhost,127.0.0.0/8,10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,169.254.0.0/16,.svc,.cluster.local,.castrum.internal";

// A process reads these settings only when it starts. A comment with their value changes its unit, which restarts it.
const CA_COMMENT: &str = "{{#if node.host.caDigest}}# CA certificates: {{node.host.caDigest}}\n{{/if}}";
const DNS_COMMENT: &str =
    "{{#if node.host.dnsServers}}# DNS: {{json node.host.dnsServers}} {{json node.host.dnsSearch}}\n{{/if}}";
const MTU_COMMENT: &str = "# Overlay MTU: {{node.host.overlayMtu}}\n";

/// Two names of the same parameter. Container runtimes enable it themselves, so their components need not declare it.
const FORWARDING: [&str; 2] = ["net.ipv4.ip_forward", "net.ipv4.conf.all.forwarding"];

impl Stack {
    /// Adds the component `host` before all others, and passes the settings on to the components that depend on them.
    /// Changes nothing if no group has host settings. Fails if settings conflict with each other or with a component.
    pub fn with_host_settings(mut self, blueprint: &Blueprint) -> Result<Self, StackError> {
        let uses = |test: fn(&HostConfig) -> bool| blueprint.groups.values().any(|group| test(&group.host));
        if !uses(|host| !host.is_empty()) {
            return Ok(self);
        }

        let mut findings = Vec::new();
        if self.declared_component(NAME).is_some() {
            findings.push(format!(
                "`host` settings need the component name `{NAME}`; rename the stack's component"
            ));
        }
        for (name, group) in &blueprint.groups {
            let conflicts = [group.host.file_conflicts(), self.sysctl_conflicts(&group.host, group.kind())];
            findings.extend(conflicts.concat().iter().map(|conflict| format!("group `{name}`: {conflict}")));
        }

        let host: ComponentName = NAME.parse().expect("a valid name");
        let proxy = proxy_environment(blueprint, &self);
        let mtu = lowest_mtu(&blueprint.groups);
        for (name, mut component) in std::mem::take(&mut self.components) {
            let is_runtime = component.category == Category::ContainerRuntimes
                && component.unit.as_deref() != Some(TASK_UNIT_PATH);
            let restart_on = component.restart_on.unwrap_or_default();
            if let Some(mtu) = mtu.filter(|mtu| *mtu < component.requirements.mtu) {
                if restart_on.mtu {
                    component.requirements.mtu = mtu;
                } else {
                    findings.push(format!(
                        "`host.mtu` is {mtu}, but the component `{name}` needs at least {}; raise `host.mtu`, \
                         or set `restartOn.mtu` if the component adapts to it",
                        component.requirements.mtu
                    ));
                }
            }

            // A needless restart does less harm than a process that keeps a stale setting.
            let has_unknown_inputs = !self.declares_restarts && component.restart_on.is_none();
            let reads_resolvers = restart_on.dns || is_runtime || has_unknown_inputs;
            let looks_for_patches = matches!(name.as_str(), "cluster-exporter" | crate::watch::COMPONENT);
            let connects_outside = is_runtime
                || looks_for_patches
                || self.uses_backup_bucket(&name)
                || self.uses_alert_targets(&name)
                || self.uses_acme_server(&name);
            let additions = [
                (connects_outside && uses(|host| host.proxy.is_some()), proxy.as_str()),
                (connects_outside && uses(|host| !host.ca_certificates.is_empty()), CA_COMMENT),
                (reads_resolvers && uses(|host| host.dns.is_some()), DNS_COMMENT),
                ((restart_on.mtu || has_unknown_inputs) && mtu.is_some(), MTU_COMMENT),
            ];
            let added: String =
                additions.iter().filter(|(applies, _)| *applies).map(|(_, text)| *text).collect();
            if !added.is_empty()
                && let Some(unit) = &mut component.unit
            {
                let text = format!("{}\n{added}", self.templates[unit.as_str()].trim_end());
                *unit = self.add_template(&format!("{name}/unit"), text);
            }

            if component.requires.is_empty() {
                component.requires.insert(host.clone());
            }
            self.components.insert(name, component);
        }

        let component = self.host_component();
        // The other components keep their waves, because a component's digest covers its wave.
        self.waves.insert(host.clone(), 0);
        self.components.insert(host, component);
        if findings.is_empty() { Ok(self) } else { Err(StackError { findings }) }
    }

    /// Describes each sysctl of `host` that contradicts a component of the nodes of `kind`.
    fn sysctl_conflicts(&self, host: &HostConfig, kind: NodeKind) -> Vec<String> {
        let mut conflicts = Vec::new();
        for (key, value) in &host.sysctls {
            let value = plain_text(value);
            let mut components = self.components.iter().filter(|(_, component)| component.runs_on(kind));
            conflicts.extend(components.find_map(|(name, component)| {
                let needed = unmet_sysctl(component, key, &value)?;
                Some(format!(
                    "`host.sysctls` sets `{key}` to {value}, but the component `{name}` needs {needed}; \
                     change or remove the sysctl"
                ))
            }));
        }
        conflicts
    }

    /// Adds a template under a path that cannot collide with a relative path, and returns that path.
    fn add_template(&mut self, name: &str, text: String) -> String {
        let path = format!("//host/{name}");
        self.templates.insert(path.clone(), text);
        path
    }

    fn host_component(&mut self) -> Component {
        let config = [("host.sh", SCRIPT), ("settings", SETTINGS)]
            .map(|(name, text)| (name.to_owned(), self.add_template(name, text.to_owned())));

        // The order at boot. Disabled components are listed too, so that enabling one does not change this unit.
        let units: BTreeSet<_> =
            self.declared_components().map(|(name, _)| format!("castrum-{name}.service")).collect();
        let unit = format!("[Unit]\nBefore={}\n{UNIT}", Vec::from_iter(units).join(" "));

        Component {
            description: "Applies the blueprint's host settings.".to_owned(),
            roles: Role::ALL.into(),
            config: config.into(),
            unit: Some(self.add_template("unit", unit)),
            checks: vec![CheckTemplate {
                name: "settings".to_owned(),
                description: "Every host setting is in effect.".to_owned(),
                assert: Assertion::Exec(["sh", "{{config}}/host.sh", "check"].map(str::to_owned).into()),
                every: 30,
                timeout: 20,
                roles: BTreeSet::new(),
                upgrade_gate: false,
                restart_after: None,
                repaired_by: None,
            }],
            requirements: ComponentRequirements {
                programs: ["cmp", "flock", "ip", "xargs"].map(str::to_owned).into(),
                ..ComponentRequirements::default()
            },
            restart_on: Some(RestartTriggers::NONE),
            ..Component::default()
        }
    }
}

/// The value that `component` needs for the sysctl `key`, or `None` if the component works with `value`.
fn unmet_sysctl(component: &Component, key: &str, value: &str) -> Option<String> {
    let forwards = component.category == Category::ContainerRuntimes && FORWARDING.contains(&key);
    let exact = component.sysctls.get(key).map(plain_text).or_else(|| forwards.then(|| "1".to_owned()));
    exact.filter(|exact| !exact.split_whitespace().eq(value.split_whitespace())).or_else(|| {
        let value: i128 = value.trim().parse().ok()?;
        component.requirements.kernel.iter().find_map(|requirement| match requirement {
            KernelRequirement::Sysctl(name, minimum) if name == key && value < i128::from(*minimum) => {
                Some(format!("at least {minimum}"))
            }
            _ => None,
        })
    })
}

/// The template of the unit lines that set the proxy variables. The field formats allow no character that systemd expands.
fn proxy_environment(blueprint: &Blueprint, stack: &Stack) -> String {
    let mut direct = BTreeSet::new();
    for site in blueprint.sites.values() {
        direct.extend(site.node_ranges.iter().cloned());
        direct.extend(site.common_settings().cidr.map(|cidr| cidr.to_string()));
    }
    for host in blueprint.groups.values().flat_map(|group| &group.machines) {
        let ListedHost::Ssh(machine) = host else { continue };
        let address = machine.private_address.map_or_else(|| machine.address.clone(), |ip| ip.to_string());
        direct.extend(address.parse::<Ipv4Addr>().is_ok().then_some(address));
    }

    // `DIRECT` covers the private ranges. Listing them too would restart every runtime when a site or host is added.
    let is_private = |range: &str| {
        range.split('/').next().and_then(|ip| ip.parse().ok()).is_some_and(|ip: Ipv4Addr| ip.is_private())
    };
    direct.retain(|range| !is_private(range));
    direct.extend(container_ranges(blueprint, stack).iter().map(|range| range.range.trunc().to_string()));

    let direct: Vec<&str> = [DIRECT].into_iter().chain(direct.iter().map(String::as_str)).collect();
    [
        "{{#if (or node.host.httpProxy node.host.httpsProxy)}}[Service]\n",
        "Environment=HTTP_PROXY={{node.host.httpProxy}} HTTPS_PROXY={{node.host.httpsProxy}}\n",
        "Environment=NO_PROXY=",
        &direct.join(","),
        "{{#each node.host.noProxy}},{{this}}{{/each}}\n{{/if}}",
    ]
    .concat()
}

#[cfg(test)]
mod tests;
