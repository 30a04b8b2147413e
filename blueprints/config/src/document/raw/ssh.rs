//! Applies the `ssh` defaults of groups and sites to the listed SSH hosts.

use castrum_model::resource::ListedHost;

use super::{FieldValue, RawBlueprint, View};

/// Fills in the `port`, `user` and `key` that a host omits: from its group, or else from its site.
pub(super) fn with_defaults(document: View<'_>, mut blueprint: RawBlueprint) -> RawBlueprint {
    let sites = document.named("sites");
    for (group, (_, view)) in blueprint.groups.iter_mut().zip(document.named("groups")) {
        let FieldValue::Valid(hosts) = &mut group.machines else { continue };
        let site = match (group.site.valid(), sites.as_slice()) {
            (None, [only]) => Some(only),
            (name, _) => sites.iter().find(|(site, _)| Some(site) == name),
        };
        for owner in [Some(view), site.map(|(_, site)| *site)].into_iter().flatten() {
            let defaults = owner.record("ssh");
            for host in hosts.iter_mut() {
                let FieldValue::Valid(ListedHost::Ssh(machine)) = host else { continue };
                machine.port = machine.port.or_else(|| u16::try_from(defaults.number("port")?).ok());
                machine.user = machine.user.take().or_else(|| defaults.owned("user"));
                machine.key = machine.key.take().or_else(|| defaults.owned("key"));
            }
        }
    }
    blueprint
}
