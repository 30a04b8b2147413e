//! Updates the pinned sites from the blueprint and the observed resources, at the start and at the end of a run.

use std::collections::BTreeSet;

use castrum_config::blueprint::Blueprint;
use castrum_model::names::{NodeName, ResourcePath, SiteName};

use crate::observed::Observed;
use crate::record::{LockedSite, Pins, declared_hosts, undeclared_hosts};

impl Pins {
    /// Pins the sites before anything is created in them. An unobserved site keeps its last applied settings.
    pub fn pin_sites(&mut self, blueprint: &Blueprint, observed: &Observed) {
        for (name, site) in &blueprint.sites {
            let machines = declared_hosts(blueprint, &self.sites, name);
            let provider = site.provider.clone();
            let settings = site.settings.clone();
            let mut next = match self.sites.remove(name) {
                Some(pinned) if observed.is_unobserved(name) => pinned,
                pinned => LockedSite { provider, settings, ..pinned.unwrap_or_default() },
            };
            let hosts =
                machines.into_iter().filter_map(|(path, hosts)| Some((path.name.parse().ok()?, hosts)));
            next.hosts.extend(hosts);
            next.bastion.clone_from(&site.bastion);
            self.sites.insert(name.clone(), next);
        }
    }

    /// Updates [`LockedSite::node_addresses`] for the SSH hosts that answered. A recorded address changes only if the node
    /// is among the `replaced` ones, because a node's certificates contain the address that it was installed with.
    pub fn record_node_addresses(&mut self, observed: &Observed, replaced: &BTreeSet<&NodeName>) {
        for (name, site) in &mut self.sites {
            for (node, host) in site.hosts.iter().filter_map(|(node, host)| Some((node, host.ssh()?))) {
                let resource = observed.resources.get(&ResourcePath::machine(name, node));
                let resource = resource.filter(|resource| resource.ready && resource.id == host.id());
                let Some(address) = resource.and_then(|resource| resource.machine.as_ref()?.address) else {
                    continue;
                };
                if replaced.contains(node) || host.private_address.is_some() {
                    site.node_addresses.remove(node);
                }
                if host.private_address.is_none() {
                    site.node_addresses.entry(node.clone()).or_insert(address);
                }
            }
        }
    }

    /// Forgets the undeclared sites and hosts that hold no resources of the cluster. Skips the sites in
    /// `unsure`, whose listing may be incomplete. Returns whether anything was forgotten.
    pub fn forget_unused(
        &mut self,
        blueprint: &Blueprint,
        observed: &Observed,
        unsure: &BTreeSet<SiteName>,
    ) -> bool {
        let is_unobserved = |name: &SiteName| unsure.contains(name) || observed.is_unobserved(name);
        let observed_sites: Vec<SiteName> =
            self.sites.keys().filter(|name| !is_unobserved(name)).cloned().collect();
        let mut forgot = false;
        let departing: Vec<_> =
            self.departing_groups(blueprint).map(|(site, group, _)| (site.clone(), group.clone())).collect();
        for (site, group) in departing {
            if !is_unobserved(&site) && observed.machines_of_group(&site, &group).next().is_none() {
                forgot |=
                    self.sites.get_mut(&site).is_some_and(|site| site.moved_groups.remove(&group).is_some());
            }
        }

        for name in observed_sites {
            let former = undeclared_hosts(blueprint, &self.sites, &name);
            for path in former.keys().filter(|path| !observed.resources.contains_key(*path)) {
                let site = self.sites.get_mut(&name);
                forgot |= site.is_some_and(|site| site.forget_host(&path.name));
            }
            let is_used = observed.resources.keys().any(|path| path.site == name);
            if !is_used && !blueprint.sites.contains_key(&name) {
                forgot |= self.sites.remove(&name).is_some();
            }
        }
        forgot
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::names::{ClusterId, Timestamp};
    use castrum_model::resource::{ListedHost, ObservedMachine, ObservedResource, PowerState};

    use super::*;
    use crate::record::ClusterRecord;

    #[test]
    fn recorded_address_changes_only_when_the_node_is_replaced() {
        let node: NodeName = "agents-1".parse().unwrap();
        let host: ListedHost = serde_json::from_value(serde_json::json!({ "address": "10.0.0.1" })).unwrap();
        let id = host.ssh().unwrap().id();
        let mut pins = ClusterRecord::new(ClusterId::from_bytes([0; 6]), "demo".parse().unwrap()).pins;
        let site = LockedSite { hosts: [(node.clone(), host)].into(), ..LockedSite::default() };
        pins.sites.insert("rack".parse().unwrap(), site);
        for (current, is_replaced, recorded) in
            [("10.0.0.1", false, "10.0.0.1"), ("10.0.0.2", false, "10.0.0.1"), ("10.0.0.2", true, "10.0.0.2")]
        {
            let resource = ObservedResource {
                path: "rack/machine/agents-1".parse().unwrap(),
                id: id.clone(),
                spec: None,
                ready: true,
                note: None,
                machine: Some(ObservedMachine {
                    address: current.parse().ok(),
                    public_address: None,
                    power: PowerState::On,
                    created_at: Timestamp(0),
                    incarnation: String::new(),
                    instance: None,
                }),
                address: None,
            };
            let observed =
                Observed { resources: [(resource.path.clone(), resource)].into(), ..Observed::default() };
            pins.record_node_addresses(&observed, &is_replaced.then_some(&node).into_iter().collect());
            assert_eq!(pins.sites["rack"].node_addresses[&node].to_string(), recorded);
        }
    }
}
