//! The connected hypervisors of a site, for the duration of one call.

use std::collections::BTreeSet;

use castrum_model::names::ResourcePath;
use castrum_provider::Failure;

use crate::error::{Result, invalid};
use crate::hypervisor::Hypervisor;
use crate::names::Owner;
use crate::settings::Settings;

pub(crate) struct Site<'a> {
    pub owner: &'a Owner,
    pub settings: &'a Settings,
    /// Never empty.
    pub hosts: Vec<Hypervisor<'a>>,
}

impl<'a> Site<'a> {
    pub(crate) fn new(owner: &'a Owner, settings: &'a Settings, hosts: Vec<Hypervisor<'a>>) -> Result<Self> {
        let mut pools = BTreeSet::new();
        if let Some(host) = hosts.iter().find(|host| !pools.insert(&host.pool_uuid)) {
            let message =
                format!("{} has the same storage pool as another hypervisor of the site", host.label);
            return Err(invalid(message, "list each hypervisor once, with a pool that has its own UUID"));
        }
        Ok(Self { owner, settings, hosts })
    }

    /// The hypervisor of `zone`. A site without zones has only one.
    pub(crate) fn host(&self, zone: &str) -> Result<&Hypervisor<'a>> {
        let matches = |host: &&Hypervisor<'_>| host.endpoint.zone == zone || host.endpoint.zone.is_empty();
        self.hosts.iter().find(matches).ok_or_else(|| {
            invalid(format!("the site has no hypervisor `{zone}`"), "add it to the setting `hypervisors`")
        })
    }

    /// One part per hypervisor, so that adding a hypervisor extends the identity instead of changing it.
    ///
    /// The pool's UUID is used because the host UUID is not stable: on a host without a valid SMBIOS UUID, libvirtd
    /// generates a new one at each start. It also catches a changed `pool`, which would hide the existing disks.
    pub(crate) fn identity(&self) -> String {
        let parts: BTreeSet<_> =
            self.hosts.iter().map(|host| format!("storage pool {}", host.pool_uuid)).collect();
        Vec::from_iter(parts).join(castrum_provider::IDENTITY_SEPARATOR)
    }
}

/// The failure to remove `path` while `user` needs it.
pub(crate) fn in_use(path: &ResourcePath, user: &ResourcePath) -> Failure {
    Failure::not_ready(format!("`{path}` is still used by `{user}`"))
}
