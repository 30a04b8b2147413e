//! Finds the objects that depend on a resource, before any part of the resource is deleted.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kit::failure::{Dependent, require_unused};
use castrum_kit::objects::{Object, ObjectApi as _};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::Failure;
use serde_json::json;

use crate::Azure;
use crate::model::{
    Interface, LoadBalancer, NatGateway, Network, PublicIp, Reference, Resource, SecurityGroup, named,
};
use crate::types::{CHILD, Type, properties};

/// The types of Castrum's objects that use other objects.
const USER_TYPES: [Type; 5] =
    [Type::Interface, Type::LoadBalancer, Type::Machine, Type::NatGateway, Type::Network];

impl Azure {
    pub(crate) async fn check_dependents(
        &self,
        path: &ResourcePath,
        objects: &[Object<Type>],
    ) -> Result<(), Failure> {
        let mut ids = objects.iter().map(dependents).collect::<Result<Vec<_>, _>>()?.concat();
        if path.kind == ResourceKind::Firewall {
            ids.extend(self.role_group_members(objects).await?);
        }
        let mut ids: BTreeMap<_, _> = ids.into_iter().map(|id| (id.to_lowercase(), id)).collect();
        for object in objects {
            ids.remove(&object.id.to_lowercase());
        }

        let mut owned = BTreeSet::new();
        for object_type in USER_TYPES {
            let collection = self.collection_path(object_type).to_lowercase() + "/";
            if ids.keys().any(|id| id.starts_with(&collection)) {
                let mut listed = self.list_group(object_type).await?;
                // A dependent that is no longer listed has just been deleted. Subnets and peerings are never listed.
                ids.retain(|id, _| {
                    !id.starts_with(&collection)
                        || top_level_id(id) != *id
                        || listed.iter().any(|object| object.id.eq_ignore_ascii_case(id))
                });
                listed.retain(|object| self.site.owner(&object.name, &object.labels).is_some());
                owned.extend(listed.iter().map(|object| object.id.to_lowercase()));
            }
        }

        let dependent = |(key, id)| Dependent { description: id, is_owned: owned.contains(&key) };
        require_unused(path, ids.into_iter().map(dependent))
    }

    /// Deletes the NAT gateway among a network's `objects`, which is billed by the hour, unless anything can still use it.
    pub(crate) async fn release_unused_gateway(&self, objects: &[Object<Type>]) -> Result<(), Failure> {
        let find = |object_type| objects.iter().find(|object| object.object_type == object_type);
        let Some(network) = find(Type::Network) else { return Ok(()) };
        let subnets = properties::<Network>(&network.body)?.subnets;
        if named(&subnets, CHILD).is_none_or(|subnet| !subnet.ip_configurations.is_empty()) {
            return Ok(());
        }

        if let Some(gateway) = find(Type::NatGateway) {
            let own_subnet = format!("{}/subnets/{CHILD}", network.id).to_lowercase();
            let served = properties::<NatGateway>(&gateway.body)?.subnets;
            if served.iter().any(|subnet| subnet.key() != own_subnet) {
                return Ok(());
            }
            let subnet = json!({ "name": CHILD, "properties": { "natGateway": null } });
            self.modify(network, json!({ "properties": { "subnets": [subnet] } })).await?;
            self.delete(gateway).await?;
        }
        if let Some(address) = find(Type::PublicIp) {
            self.delete(address).await?;
        }
        Ok(())
    }

    /// An application security group does not list its members.
    async fn role_group_members(&self, objects: &[Object<Type>]) -> Result<Vec<String>, Failure> {
        let groups: BTreeSet<_> = objects.iter().map(|object| object.id.to_lowercase()).collect();
        let mut members = Vec::new();
        for object in self.list_group(Type::Interface).await? {
            let configurations = properties::<Interface>(&object.body)?.ip_configurations;
            let mut joined = configurations.iter().flat_map(|ip| &ip.properties.application_security_groups);
            if joined.any(|group| groups.contains(&group.key())) {
                members.push(object.id);
            }
        }
        Ok(members)
    }
}

/// The IDs of the objects that use `object`, or that Azure would delete with it.
fn dependents(object: &Object<Type>) -> Result<Vec<String>, Failure> {
    let body = &object.body;
    let mut ids = Vec::new();
    let users: Vec<Reference> = match object.object_type {
        Type::PublicIp => {
            let address: PublicIp = properties(body)?;
            address.ip_configuration.into_iter().chain(address.nat_gateway).collect()
        }
        Type::NatGateway => properties::<NatGateway>(body)?.subnets,
        Type::Network => {
            let network: Network = properties(body)?;
            let others = network.subnets.iter().filter(|subnet| subnet.name != CHILD);
            ids.extend(others.map(|subnet| format!("{}/subnets/{}", object.id, subnet.name)));
            ids.extend(network.virtual_network_peerings.into_iter().map(|peering| peering.id));
            network.subnets.into_iter().flat_map(|subnet| subnet.properties.ip_configurations).collect()
        }
        Type::SecurityGroup => {
            let group: SecurityGroup = properties(body)?;
            // Castrum attaches security groups only to interfaces, so another owner made this attachment, even in Castrum's network.
            ids.extend(group.subnets.into_iter().map(|subnet| subnet.id));
            group.network_interfaces
        }
        Type::LoadBalancer => {
            let pools = properties::<LoadBalancer>(body)?.backend_address_pools.into_iter();
            pools.filter_map(|pool| pool.properties).flat_map(|pool| pool.members).collect()
        }
        Type::Interface => properties::<Interface>(body)?.virtual_machine.into_iter().collect(),
        Type::RoleGroup | Type::Disk | Type::Machine => Vec::new(),
    };

    ids.extend(users.iter().map(|user| top_level_id(&user.id)));
    ids.extend(object.parse::<Resource>()?.managed_by.as_deref().map(top_level_id));
    Ok(ids)
}

/// Cuts an ID after `/subscriptions/S/resourceGroups/G/providers/NAMESPACE/TYPE/NAME`.
fn top_level_id(id: &str) -> String {
    id.split('/').take(9).collect::<Vec<_>>().join("/")
}
