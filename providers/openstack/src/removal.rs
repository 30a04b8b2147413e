//! Finds the objects that keep a resource from being deleted, or that its deletion would change.

use castrum_kit::failure::{Dependent, require_unused};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::Failure;

use crate::account::OpenStack;
use crate::listing::{attached_servers, object};
use crate::model::{FloatingIp, PortState, Resource};
use crate::session::Service;
use crate::types::{Object, Type};

/// The ports that Neutron creates for a network or router, and deletes with it.
const AUTOMATIC_PORTS: [&str; 5] = [
    "network:dhcp",
    "network:distributed",
    "network:router_gateway",
    "network:router_centralized_snat",
    "network:router_ha_interface",
];

impl OpenStack {
    pub async fn require_no_dependents(
        &self,
        path: &ResourcePath,
        objects: &[Object],
    ) -> Result<(), Failure> {
        // Nova detaches the volumes and ports of other owners from a server without deleting them.
        if path.kind == ResourceKind::Machine {
            return Ok(());
        }

        let is_part = |id: &str| objects.iter().any(|part| part.id == id);
        // Octavia's ports have no labels. Any that remain after the cluster's load balancers have another owner.
        let has_balancers = path.kind == ResourceKind::Network
            && !self.list_objects(Type::LoadBalancer, None).await?.is_empty();

        let mut dependents = Vec::new();
        for part in objects {
            for user in self.users(part).await? {
                if is_part(&user.id) {
                    continue;
                }

                let mut device = String::new();
                if user.object_type == Type::Port {
                    let port: PortState = user.parse()?;
                    let is_own_interface = is_part(&port.device_id) && is_part(&port.network_id);
                    if is_own_interface || AUTOMATIC_PORTS.contains(&port.device_owner.as_str()) {
                        continue;
                    }
                    if !port.device_id.is_empty() {
                        device = format!(" of {} {}", port.device_owner, port.device_id);
                    }
                }

                let name = if user.name.is_empty() { String::new() } else { format!(" `{}`", user.name) };
                let description = format!("{}{name} ({}){device}", user.object_type, user.id);
                let is_owned =
                    self.owner(&user).is_some() || has_balancers && user.name.starts_with("octavia-lb-");
                dependents.push(Dependent { description, is_owned });
            }

            if part.object_type == Type::Volume {
                let snapshots: Vec<Resource> =
                    self.session.list(Service::Cinder, "snapshots", &[("volume_id", &part.id)]).await?;
                for Resource { name, id, .. } in snapshots {
                    dependents.push(Dependent::foreign(format!("snapshot `{name}` ({id})")));
                }
            }
        }

        require_unused(path, dependents)
    }

    /// The objects that refer to `part`.
    async fn users(&self, part: &Object) -> Result<Vec<Object>, Failure> {
        let id = part.id.as_str();
        let mut users = Vec::new();
        match part.object_type {
            Type::Network => {
                users.extend(self.query(Type::Port, &[("network_id", id)]).await?);
                users.extend(self.query(Type::Subnet, &[("network_id", id)]).await?);
            }
            Type::Router => users = self.query(Type::Port, &[("device_id", id)]).await?,
            Type::SecurityGroup => {
                users.extend(self.query(Type::Port, &[("security_groups", id)]).await?);
                users.extend(self.query(Type::Rule, &[("remote_group_id", id)]).await?);
            }
            Type::Address => {
                if let Some(port) = &part.parse::<FloatingIp>()?.port_id {
                    users = self.query(Type::Port, &[("id", port)]).await?;
                }
            }
            Type::Volume => {
                for server in attached_servers(part)? {
                    if let Some(found) = self.session.get(Service::Nova, &format!("servers/{server}")).await?
                    {
                        users.push(object(Type::Server, Type::Server.unwrap_response(found)?)?);
                    }
                }
            }
            Type::LoadBalancer => {
                for child in [Type::Listener, Type::Pool] {
                    users.extend(self.query(child, &[("loadbalancer_id", id)]).await?);
                }
            }
            // Octavia deletes the members with their pool, which is harmless for the cluster's own machines.
            Type::Pool => {
                users = self.members_of(part, &[]).await?;
                users.retain(|member| self.owner(member).is_none());
            }
            _ => {}
        }
        Ok(users)
    }
}
