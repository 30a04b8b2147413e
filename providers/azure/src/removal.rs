//! Finds the objects that depend on a resource, before any part of the resource is deleted.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kit::failure::{Dependent, require_unused};
use castrum_kit::json::{items, text};
use castrum_kit::objects::Object;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::Failure;
use serde_json::Value;

use crate::Azure;
use crate::json::ids_of;
use crate::types::{CHILD, Type};

/// The types of Castrum's objects that use other objects.
const USER_TYPES: [Type; 5] =
    [Type::Interface, Type::LoadBalancer, Type::Machine, Type::NatGateway, Type::Network];

impl Azure {
    pub(crate) async fn check_dependents(
        &self,
        path: &ResourcePath,
        objects: &[Object<Type>],
    ) -> Result<(), Failure> {
        let mut ids: Vec<String> = objects.iter().flat_map(dependents).collect();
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

    /// An application security group does not list its members.
    async fn role_group_members(&self, objects: &[Object<Type>]) -> Result<Vec<String>, Failure> {
        let groups: BTreeSet<_> = objects.iter().map(|object| object.id.to_lowercase()).collect();
        let is_member =
            |ip: &Value| !ids_of(&ip["properties"]["applicationSecurityGroups"]).is_disjoint(&groups);
        let mut interfaces = self.list_group(Type::Interface).await?;
        interfaces.retain(|interface| {
            items(&interface.body["properties"]["ipConfigurations"]).iter().any(is_member)
        });
        Ok(interfaces.into_iter().map(|interface| interface.id).collect())
    }
}

/// The IDs of the objects that use `object`, or that Azure would delete with it.
fn dependents(object: &Object<Type>) -> Vec<String> {
    let properties = &object.body["properties"];
    let nested = |list: &str, field: &'static str| {
        items(&properties[list]).iter().flat_map(move |child| items(&child["properties"][field]))
    };
    let users: Vec<&Value> = match object.object_type {
        Type::PublicIp => vec![&properties["ipConfiguration"], &properties["natGateway"]],
        Type::NatGateway => items(&properties["subnets"]).iter().collect(),
        Type::Network => nested("subnets", "ipConfigurations").collect(),
        Type::SecurityGroup => items(&properties["networkInterfaces"]).iter().collect(),
        Type::LoadBalancer => nested("backendAddressPools", "backendIPConfigurations").collect(),
        Type::Interface => vec![&properties["virtualMachine"]],
        Type::RoleGroup | Type::Disk | Type::Machine => Vec::new(),
    };
    let users = users.into_iter().map(|user| &user["id"]).chain([&object.body["managedBy"]]);
    let mut ids: Vec<_> = users.filter_map(Value::as_str).map(top_level_id).collect();
    if object.object_type == Type::Network {
        let subnets = items(&properties["subnets"]).iter().filter(|subnet| subnet["name"] != CHILD);
        let children = subnets.chain(items(&properties["virtualNetworkPeerings"]));
        ids.extend(children.map(|child| text(&child["id"]).to_owned()));
    }
    if object.object_type == Type::SecurityGroup {
        // Castrum attaches security groups only to interfaces, so another owner made this attachment, even in Castrum's network.
        ids.extend(items(&properties["subnets"]).iter().map(|subnet| text(&subnet["id"]).to_owned()));
    }
    ids
}

/// Cuts an ID after `/subscriptions/S/resourceGroups/G/providers/NAMESPACE/TYPE/NAME`.
fn top_level_id(id: &str) -> String {
    id.split('/').take(9).collect::<Vec<_>>().join("/")
}
