//! Recognizes an existing host whose `address` was edited in the blueprint, by the claim that the host carries.
//!
//! The node keeps its name. Its certificates and memberships contain its cluster address, so the node is reinstalled if that
//! address has changed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use castrum_model::names::{NodeName, ResourcePath, SiteName};
use castrum_model::resource::{ExistingMachine, ListedHost, ObservedResource};
use castrum_planner::record::{ClusterRecord, StateChange, existing_machines, undeclared_hosts};
use castrum_project::context::Context;
use castrum_project::error::Error;
use itertools::Itertools;

use super::context::ClusterAccess as _;
use crate::finding::PlanFinding;
use crate::notifier::Notifier;

type Hosts = BTreeMap<ResourcePath, ExistingMachine>;

/// A node whose host answers at another SSH address than the one in the state file.
pub(crate) struct MovedHost {
    site: SiteName,
    node: NodeName,
    host: ExistingMachine,
    /// The former and the current cluster address.
    from: IpAddr,
    to: IpAddr,
    is_master: bool,
}

impl MovedHost {
    /// Records the host's new address, and marks an agent for replacement if its cluster address has changed.
    pub(crate) fn record(&self, record: &mut ClusterRecord) {
        if let Some(site) = record.pins.sites.get_mut(&self.site) {
            site.hosts.insert(self.node.clone(), ListedHost::Ssh(self.host.clone()));
            // A host that has only gained an address keeps the recorded one.
            site.node_addresses.retain(|node, address| *node != self.node || *address == self.to);
        }
        if self.from != self.to && !self.is_master {
            record.state.apply(StateChange::MarkForReplacement { node: self.node.clone(), requested: true });
        }
    }

    fn master_refusal(&self, masters: usize) -> Error {
        let Self { node, from, to, .. } = self;
        let error = Error::refused(format!(
            "the address of master {node} has changed from {from} to {to}, and a master cannot change its address in place"
        ));
        let error = error.hint(format!(
            "to undo the change, give the host the address {from} again and revert the blueprint"
        ));
        if masters > 2 {
            error.hint(format!(
                "to keep {to}, run `castrum node replace {node}`, which reinstalls the host; the other masters must have quorum"
            ))
        } else {
            error.hint(format!(
                "to keep {to}, first undo the change; then add masters until there are three, change the address, and run \
                 `castrum node replace {node}`"
            ))
        }
    }
}

/// The address that the member lists record for a master.
pub(crate) fn member_address(record: &ClusterRecord, node: &NodeName) -> Option<IpAddr> {
    record.state.members().values().find_map(|list| Some(list.members.get(node)?.address))
}

/// The address that an SSH host was installed with, unless its entry in the blueprint has a `privateAddress`.
pub(crate) fn recorded_address(record: &ClusterRecord, site: &SiteName, node: &NodeName) -> Option<IpAddr> {
    record.pins.sites.get(site)?.node_addresses.get(node).copied()
}

/// Finds the moved hosts, and returns a warning for each new address that could not be checked. Contacts hosts only if
/// the blueprint both drops and adds a host in one site.
pub(crate) async fn find_moved_hosts(
    context: &Context,
    record: &ClusterRecord,
) -> Result<(Vec<MovedHost>, Vec<PlanFinding>), Error> {
    let mut moved = Vec::new();
    let mut warnings = Vec::new();
    for (site, pinned) in record.pins.sites.iter().filter(|(_, pinned)| !pinned.hosts.is_empty()) {
        let former = undeclared_hosts(&context.blueprint, &record.pins.sites, site);
        let former: Hosts =
            former.into_iter().filter_map(|(path, host)| Some((path, host.ssh()?.clone()))).collect();
        let mut added = existing_machines(&context.blueprint, &record.pins.sites, site);
        added.retain(|path, _| !pinned.hosts.contains_key(path.name.as_str()));
        if former.is_empty() || added.is_empty() {
            continue;
        }

        // Leave out the former addresses, which would only time out.
        let mut declared_only = context.platform().record_with_placeholders(Some(record.clone()));
        if let Some(pinned) = declared_only.pins.sites.get_mut(site) {
            pinned.hosts.retain(|node, _| !former.contains_key(&ResourcePath::machine(site, node)));
        }
        let observation = context.sites(&declared_only).await?.observe_site(site).await;

        let found = former
            .iter()
            .filter_map(|(path, host)| moved_host(record, host, observation.resources.get(path)?, &added));
        moved.extend(found);
        warnings.extend(added.keys().filter_map(|path| login_warning(path, &former, &observation.resources)));
    }
    Ok((moved, warnings))
}

fn group(path: &ResourcePath) -> Option<&str> {
    path.name.rsplit_once('-').map(|(group, _)| group)
}

/// Warns if the `added` host could not be read, and may be one of the `former` hosts whose claim was not found.
fn login_warning(
    added: &ResourcePath,
    former: &Hosts,
    resources: &BTreeMap<ResourcePath, ObservedResource>,
) -> Option<PlanFinding> {
    let resource = resources.get(added).filter(|resource| !resource.ready)?;
    let missing = former.keys().filter(|path| group(path) == group(added) && !resources.contains_key(*path));
    let missing = missing.map(|path| path.name.clone()).collect_vec();
    let cause = resource.note.clone()?;
    (!missing.is_empty()).then(|| PlanFinding::UnidentifiedHost {
        host: resource.id.clone(),
        node: added.name.clone(),
        missing,
        cause,
    })
}

/// Matches the claim `resource` of the `former` host to the one added host of the same group that carries it.
fn moved_host(
    record: &ClusterRecord,
    former: &ExistingMachine,
    resource: &ObservedResource,
    added: &Hosts,
) -> Option<MovedHost> {
    let mut candidates = added.iter().filter(|(_, host)| resource.ready && host.id() == resource.id);
    let (path, host) = candidates.next()?;
    if candidates.next().is_some() || group(path) != group(&resource.path) {
        return None;
    }

    let node = resource.path.node()?;
    let machine = resource.machine.as_ref()?;
    let to = machine.address?;
    // A record that only repeats the listed address is judged as `listed` below.
    let recorded =
        recorded_address(record, &path.site, &node).filter(|address| former.address.parse() != Ok(*address));

    // Without a record, a host name or an address behind NAT does not reveal the former cluster address. A reinstallation
    // deletes data, so an unknown address counts as unchanged.
    let is_behind_nat = host.private_address.is_none() && machine.public_address.is_some();
    // A public or loopback address that gives way to a private one was most likely forwarded to it.
    let is_private = |address: IpAddr| matches!(address, IpAddr::V4(address) if address.is_private());
    let was_forwarded = |listed: IpAddr| listed.is_loopback() || (is_private(to) && !is_private(listed));
    let listed = former
        .address
        .parse()
        .ok()
        .filter(IpAddr::is_ipv4)
        .filter(|listed| !is_behind_nat && !was_forwarded(*listed));
    let from = member_address(record, &node).or(former.private_address).or(recorded).or(listed).unwrap_or(to);

    Some(MovedHost {
        site: path.site.clone(),
        host: ExistingMachine { node_name: former.node_name.clone(), ..host.clone() },
        from,
        to,
        is_master: record.state.masters().contains(&node),
        node,
    })
}

/// Records the moved hosts in `record` and returns them. Refuses a master with a new cluster address, unless the operator
/// has asked for its replacement.
pub(crate) async fn follow_moved_hosts(
    context: &Context,
    notifier: &dyn Notifier,
    record: Option<&mut ClusterRecord>,
) -> Result<Vec<MovedHost>, Error> {
    let Some(record) = record else { return Ok(Vec::new()) };
    let (moved, warnings) = find_moved_hosts(context, record).await?;
    notifier.show(&warnings);

    for host in &moved {
        let MovedHost { node, from, to, .. } = host;
        if from != to {
            if host.is_master && !record.state.is_replaced(node) {
                return Err(host.master_refusal(record.state.masters().len()));
            }
            notifier.show(&[PlanFinding::MovedHost { node: node.clone(), from: *from, to: *to }]);
        }
        host.record(record);
    }
    Ok(moved)
}

#[cfg(test)]
mod tests {
    use castrum_model::names::{ClusterId, Timestamp};
    use castrum_model::resource::{ObservedMachine, PowerState};
    use castrum_planner::record::LockedSite;
    use serde_json::json;

    use super::*;

    fn host(address: &str) -> ExistingMachine {
        serde_json::from_value(json!({ "address": address, "port": 2222 })).unwrap()
    }

    fn lock() -> ClusterRecord {
        let mut record = ClusterRecord::new(ClusterId::from_bytes([0; 6]), "demo".parse().unwrap());
        let site = LockedSite { provider: "ssh".to_owned(), ..LockedSite::default() };
        record.pins.sites.insert("rack".parse().unwrap(), site);
        record
    }

    /// `rack-1` was pinned at 192.0.2.1. Its claim is found on `address`, which the blueprint lists as `listed_as`.
    fn find(
        record: &ClusterRecord,
        listed_as: &str,
        address: &str,
        cluster_address: &str,
    ) -> Option<MovedHost> {
        let resource = ObservedResource {
            path: "rack/machine/rack-1".parse().unwrap(),
            id: host(address).id(),
            spec: None,
            ready: true,
            note: None,
            machine: Some(ObservedMachine {
                address: cluster_address.parse().ok(),
                public_address: address.parse().ok().filter(|_| address != cluster_address),
                power: PowerState::On,
                created_at: Timestamp(0),
                incarnation: String::new(),
                instance: None,
            }),
            address: None,
        };
        let added = [(format!("rack/machine/{listed_as}").parse().unwrap(), host(address))].into();
        moved_host(record, &host("192.0.2.1"), &resource, &added)
    }

    #[test]
    fn moved_agent_keeps_its_name_and_is_replaced_only_if_its_cluster_address_changed() {
        let node: NodeName = "rack-1".parse().unwrap();
        for (address, cluster_address, is_replaced) in [
            ("192.0.2.9", "192.0.2.9", true),
            ("a.example", "192.0.2.1", false),
            ("192.0.2.9", "10.0.0.1", false),
            ("10.0.0.1", "10.0.0.1", false),
        ] {
            let mut record = lock();
            find(&record, "rack-2", address, cluster_address).unwrap().record(&mut record);
            assert_eq!(record.pins.sites["rack"].hosts[&node].ssh(), Some(&host(address)));
            assert_eq!(record.state.is_replaced(&node), is_replaced);
        }
        assert!(find(&lock(), "other-1", "192.0.2.9", "192.0.2.9").is_none());
    }

    #[test]
    fn agent_behind_nat_is_replaced_if_its_recorded_address_changed() {
        let node: NodeName = "rack-1".parse().unwrap();
        for (cluster_address, is_replaced) in [("10.0.0.1", false), ("10.0.0.2", true)] {
            let mut record = lock();
            let site = record.pins.sites.get_mut("rack").unwrap();
            site.node_addresses.insert(node.clone(), "10.0.0.1".parse().unwrap());
            find(&record, "rack-2", "192.0.2.9", cluster_address).unwrap().record(&mut record);
            assert_eq!(record.state.is_replaced(&node), is_replaced);
        }
    }

    #[test]
    fn failed_login_to_a_new_address_is_a_warning_only_if_its_group_lost_a_host() {
        let resource = ObservedResource {
            path: "rack/machine/rack-2".parse().unwrap(),
            id: host("192.0.2.9").id(),
            spec: None,
            ready: false,
            note: Some("the host key is unknown".to_owned()),
            machine: None,
            address: None,
        };
        let resources = [(resource.path.clone(), resource.clone())].into();
        let warning = |former: &str| {
            login_warning(&resource.path, &[(former.parse().unwrap(), host("192.0.2.1"))].into(), &resources)
        };
        let Some(PlanFinding::UnidentifiedHost { missing, cause, .. }) = warning("rack/machine/rack-1")
        else {
            panic!("no finding");
        };
        assert_eq!(missing, ["rack-1"]);
        assert!(cause.contains("host key is unknown"), "{cause}");
        assert!(warning("rack/machine/other-1").is_none());
    }

    #[test]
    fn refusal_of_a_moved_master_names_both_addresses_and_the_command() {
        let mut record = lock();
        record.state.apply(StateChange::SetMasters(["rack-1".parse().unwrap()].into()));
        let moved = find(&record, "rack-2", "192.0.2.9", "192.0.2.9").unwrap();
        moved.record(&mut record);
        assert!(!record.state.is_replaced(&moved.node));
        let refusal = moved.master_refusal(3);
        assert!(refusal.message.contains("master rack-1 has changed from 192.0.2.1 to 192.0.2.9"));
        assert!(refusal.hints[1].contains("`castrum node replace rack-1`"));
    }
}
