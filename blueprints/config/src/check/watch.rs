//! The settings for unattended operation: a group's `autoscale`, the maintenance window and `watch.onMasters`.

use castrum_model::diagnostic::quote;
use castrum_model::names::Role;
use itertools::Itertools as _;

use super::Validator;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::{FieldValue, RawGroup, RawSite};
use crate::watch::{CLOUD_PROVIDERS, COMPONENT, OnMasters, SSH_KEY_VARIABLE};

impl Validator<'_> {
    pub(super) fn autoscale(&mut self, group: &RawGroup) {
        let FieldValue::Valid(autoscale) = &group.autoscale else { return };
        let name = group.name.as_str();
        if autoscale.settings.min > autoscale.max {
            let message = format!("`min` is above `max`, which is {}", autoscale.max);
            let path = steps!["groups", name, "autoscale", "min"];
            self.error(Code::Conflict, path, &message, "change one of them");
        }

        let own_group = "add a separate group with `role: agent` and `autoscale`";
        let conflicts = [
            ("role", group.role.is_some_and(|role| role != Role::Agent), own_group),
            ("ingress", group.ingress == Some(true), own_group),
            (
                "schedulable",
                group.schedulable == Some(false),
                "remove it, because pods decide the group's size",
            ),
            ("count", group.count != FieldValue::Absent, "set `autoscale.min` and `autoscale.max` instead"),
            (
                "machines",
                group.machines != FieldValue::Absent,
                "only a provider that creates machines can add nodes",
            ),
            (
                "disks",
                !group.disks.is_empty(),
                "raise `size.disk` instead, because `watch` deletes no data disk",
            ),
        ];
        for (key, _, hint) in conflicts.into_iter().filter(|(_, is_conflict, _)| *is_conflict) {
            let message = format!("a group with this `{key}` cannot have `autoscale`");
            self.key_error(Code::Conflict, steps!["groups", name, key], &message, hint);
        }
    }

    pub(super) fn maintenance_window(&mut self) {
        let former = steps!["watch", "osUpdates"];
        if self.document.contains(former) && self.document.contains(steps!["maintenance"]) {
            let message =
                "`watch.osUpdates` is the former name of `maintenance`, and a cluster has only one window";
            self.key_error(Code::Conflict, former, message, "remove `watch.osUpdates`");
        }
    }

    pub(super) fn watch_on_masters(&mut self) {
        let raw = self.raw;
        if raw.stack.settings.contains_key(COMPONENT) {
            let message = format!("Castrum chooses the settings of the component `{COMPONENT}`");
            let hint = "set `watch.onMasters` instead";
            self.key_error(Code::Reserved, steps!["stack", "settings", COMPONENT], &message, hint);
        }

        let Some(on_masters) = &raw.watch.on_masters else { return };
        let path = steps!["watch", "onMasters"];
        if !self.document.contains(steps!["state"]) {
            let message = "the masters cannot read the state on this machine";
            let hint = "move the state into a bucket, with `state: { url: s3://BUCKET/PREFIX }`";
            self.key_error(Code::Conflict, path, message, hint);
        }
        if !raw.groups.iter().map(|group| group.architecture).all_equal() {
            let message = "the masters would lack the programs for nodes of another CPU architecture";
            self.key_error(Code::Conflict, path, message, "run `castrum watch` on another host instead");
        }
        for name in on_masters.credentials.keys().filter(|name| *name == "PATH" || name.starts_with("LD_")) {
            let message =
                format!("{} is no credential, and would change which code the masters run", quote(name));
            let path = steps!["watch", "onMasters", "credentials", name.as_str()];
            self.key_error(Code::Reserved, path, &message, "remove it");
        }
        for site in &raw.sites {
            self.check_reachable_from_masters(site, on_masters);
        }
    }

    fn check_reachable_from_masters(&mut self, site: &RawSite, on_masters: &OnMasters) {
        let path = steps!["watch", "onMasters"];
        let Some(provider) = site.provider.as_deref() else { return };
        if provider == "ssh" {
            let key = on_masters.credentials.get(SSH_KEY_VARIABLE);
            if !key.is_some_and(|reference| reference.starts_with("file:")) {
                let message = format!("the masters need a key for the hosts of site {}", quote(&site.name));
                let hint = format!("add `credentials: {{ {SSH_KEY_VARIABLE}: \"file:PATH\" }}`");
                self.key_error(Code::MissingKey, path, &message, &hint);
            }
            self.require_host_keys(site);
        } else if provider != "sim" && !CLOUD_PROVIDERS.contains(&provider) {
            let message = format!("the provider {} cannot run on a master", quote(provider));
            self.key_error(Code::Conflict, path, &message, "run `castrum watch` on another host instead");
        }
    }

    fn require_host_keys(&mut self, site: &RawSite) {
        for group in &self.raw.groups {
            if self.site(group).is_none_or(|own| own.name != site.name) {
                continue;
            }

            for (index, host) in group.machines.valid().into_iter().flatten().enumerate() {
                if host.valid().and_then(|host| host.ssh()).is_some_and(|host| host.host_key.is_none()) {
                    let message = "with `watch.onMasters`, a host needs a `hostKey`, because the masters have no `known_hosts`";
                    let hint = "copy it from `/etc/ssh/ssh_host_ed25519_key.pub` on the host";
                    let path = steps!["groups", group.name.as_str(), "machines", index];
                    self.error(Code::MissingKey, path, message, hint);
                }
            }
        }
    }
}
