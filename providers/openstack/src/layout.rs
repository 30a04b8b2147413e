//! The objects of each resource.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use castrum_kit::json::{overlay, parse};
use castrum_kit::objects::{ObjectApi, find};
use castrum_kit::{cidr, health, user_data};
use castrum_model::names::{Digest, ResourceKind, Role};
use castrum_model::network::{Port, PortRange};
use castrum_provider::{
    EnsureRequest, Failure, FirewallSpec, HealthCheck, LoadBalancerSpec, MachineSpec, NetworkSpec,
    ResourceSpec, TrafficSource,
};
use futures_util::future::{try_join, try_join_all};
use http::Method;
use serde_json::{Value, json};

use crate::account::{OpenStack, RootDisk};
use crate::listing::{attached_servers, inbound_rules};
use crate::model::{
    Attachment, LoadBalancerState, Member, Pool, PoolState, PortState, RouterInterface, SubnetState,
};
use crate::types::{Object, Type, path_of, rule_name, rule_ports};

type Builder<'a> = castrum_kit::objects::Builder<'a, OpenStack>;

/// How long a listener keeps a quiet connection, such as that of a watch or a shell. Octavia's default is 50 seconds.
const IDLE_TIMEOUT_MS: u32 = 4 * 60 * 60 * 1000;
const ANYWHERE: &str = "0.0.0.0/0";
/// The start of a pool's description. Octavia has the port of a health check only in each member, so a new machine reads it here.
const CHECK_PORT_PREFIX: &str = "health check port ";

impl OpenStack {
    pub async fn build_resource(
        &self,
        request: &EnsureRequest,
        builder: &Builder<'_>,
    ) -> Result<(), Failure> {
        let name = self.site.object_name(&request.path.name);
        match &request.spec {
            ResourceSpec::Network(spec) => self.build_network(&name, spec, builder).await,
            ResourceSpec::Firewall(spec) => self.build_firewall(spec, builder).await,
            ResourceSpec::Address => {
                let body = json!({ "floating_network_id": self.external_network().await? });
                builder.ensure(Type::Address, &name, body).await.map(drop)
            }
            ResourceSpec::Volume(spec) => builder
                .ensure(Type::Volume, &name, self.volume(spec.size_gib, Some(&spec.zone)).await?)
                .await
                .map(drop),
            ResourceSpec::LoadBalancer(spec) => self.build_balancer(&request.path.name, spec, builder).await,
            ResourceSpec::Machine(spec) => self.build_machine(request, spec, builder).await,
            ResourceSpec::Image(_) => {
                Err(Failure::invalid(format!("provider `openstack` cannot create `{}`", request.path)))
            }
        }
    }

    /// A Neutron subnet spans all zones. The router provides both outbound NAT and the path for floating IPs.
    async fn build_network(
        &self,
        name: &str,
        spec: &NetworkSpec,
        builder: &Builder<'_>,
    ) -> Result<(), Failure> {
        let gateway = json!({ "external_gateway_info": { "network_id": self.external_network().await? } });
        let network = builder.ensure(Type::Network, name, json!({})).await?;
        let subnet = json!({
            "network_id": network.id,
            "ip_version": 4,
            "cidr": cidr::of_network(&self.site.cluster, spec),
            "dns_nameservers": self.settings.dns_servers,
        });
        let subnet = builder.ensure(Type::Subnet, name, subnet).await?;
        let router = builder.ensure(Type::Router, name, gateway).await?;
        builder
            .ensure(Type::RouterInterface, &subnet.id, json!(RouterInterface { router_id: router.id }))
            .await
            .map(drop)
    }

    /// The subnet of the network resource `network`, or else the existing one from the site's settings.
    async fn subnet(&self, network: Option<&str>) -> Result<SubnetState, Failure> {
        match network {
            Some(name) => find(self, ResourceKind::Network, name, Type::Subnet).await?.parse(),
            None => self.existing_subnet().await.cloned(),
        }
    }

    /// The name of the security group for the machines of `role`, or for all machines.
    fn group_name(&self, role: Option<Role>) -> String {
        self.site.object_name(role.map_or("nodes", Role::as_str))
    }

    /// The security groups for all machines and for those of `role`.
    async fn groups(&self, role: Role) -> Result<[Object; 2], Failure> {
        let mut groups = self.list(Type::SecurityGroup, None).await?;
        groups.sort_by(|one, other| one.id.cmp(&other.id));
        let [all, own] = [None, Some(role)].map(|role| {
            let name = self.group_name(role);
            let group = groups.iter().find(|group| group.name == name).cloned();
            group.ok_or_else(|| Failure::not_ready(format!("waiting for the security group `{name}`")))
        });
        Ok([all?, own?])
    }

    async fn build_firewall(&self, spec: &FirewallSpec, builder: &Builder<'_>) -> Result<(), Failure> {
        let subnet = self.subnet(spec.network.as_deref()).await?;
        let mut groups = BTreeMap::new();
        for role in [None].into_iter().chain(Role::ALL.map(Some)) {
            groups.insert(
                role,
                builder.ensure(Type::SecurityGroup, &self.group_name(role), json!({})).await?.id,
            );
        }

        let mut by_role: BTreeMap<Role, BTreeMap<String, Value>> = BTreeMap::new();
        for rule in &spec.rules {
            let range = |range: &str| ("remote_ip_prefix", range.to_owned());
            let sources = match &rule.from {
                TrafficSource::Nodes => vec![("remote_group_id", groups[&None].clone())],
                TrafficSource::Role(role) => vec![("remote_group_id", groups[&Some(*role)].clone())],
                // Octavia connects from addresses in the members' subnet, which change with each failover.
                TrafficSource::LoadBalancer => vec![range(&subnet.cidr)],
                TrafficSource::Admin => {
                    self.site.settings.admin.iter().map(|admin| range(&admin.to_string())).collect()
                }
                TrafficSource::Anywhere => vec![range(ANYWHERE)],
                TrafficSource::Cidr(cidr) => vec![range(cidr)],
            };

            let PortRange { protocol, first, last } = rule.ports;
            for (field, source) in sources {
                let body = json!({
                    "security_group_id": groups[&Some(rule.to)],
                    "direction": "ingress",
                    "ethertype": "IPv4",
                    "protocol": protocol.as_str(),
                    "port_range_min": first,
                    "port_range_max": last,
                    field: source,
                });
                by_role.entry(rule.to).or_default().insert(rule_name(&parse(&body)?), body);
            }
        }

        // Concurrent changes of one group conflict in Neutron's database.
        let ensure_rules = by_role.into_values().map(|rules| async move {
            for (name, body) in rules {
                builder.ensure(Type::Rule, &name, body).await?;
            }
            Ok(())
        });
        try_join_all(ensure_rules).await.map(drop)
    }

    /// The name of an object that exists once per forwarded port.
    fn port_name(&self, owner: &str, port: Port) -> String {
        self.site.object_name(&format!("{owner}-{}-{}", port.protocol.as_str(), port.number))
    }

    async fn build_balancer(
        &self,
        name: &str,
        spec: &LoadBalancerSpec,
        builder: &Builder<'_>,
    ) -> Result<(), Failure> {
        let (subnet, [_, group]) =
            try_join(self.subnet(spec.network.as_deref()), self.groups(spec.role)).await?;
        let object_name = self.site.object_name(name);

        let mut balancer = json!({ "vip_subnet_id": subnet.id });
        if builder.existing(Type::LoadBalancer).next().is_none()
            && let Some(provider) = self.octavia_provider().await?
        {
            balancer = overlay(balancer, &json!({ "provider": provider }));
        }
        let balancer = builder.ensure(Type::LoadBalancer, &object_name, balancer).await?;

        for &port in &spec.ports {
            let check = spec.health_check(port);
            let monitor_name = self.port_name(&format!("{name}-{}", health::name(&check)), port);
            let name = self.port_name(name, port);
            let protocol = port.protocol.as_str().to_uppercase();

            let pool = json!({
                "loadbalancer_id": balancer.id,
                "protocol": protocol,
                "lb_algorithm": "ROUND_ROBIN",
                "description": format!("{CHECK_PORT_PREFIX}{}", check.port),
            });
            let pool = builder.ensure(Type::Pool, &name, pool).await?;
            self.ensure_monitor(&monitor_name, &pool, &check, builder).await?;

            let listener = json!({
                "loadbalancer_id": balancer.id,
                "protocol": protocol,
                "protocol_port": port.number,
                "default_pool_id": pool.id,
                "allowed_cidrs": clients(&group, port)?,
                "timeout_client_data": IDLE_TIMEOUT_MS,
                "timeout_member_data": IDLE_TIMEOUT_MS,
            });
            builder.ensure(Type::Listener, &name, listener).await?;
        }

        if !self.site.settings.private {
            let port = balancer.parse::<LoadBalancerState>()?.vip_port_id;
            let port =
                port.ok_or_else(|| Failure::not_ready(format!("waiting for the port of `{object_name}`")))?;
            self.ensure_floating_ip(&object_name, &port, builder).await?;
        }
        Ok(())
    }

    /// A pool has at most one monitor, whose type is immutable. Another check therefore has another `name`, and replaces the
    /// monitor. Meanwhile, all members get traffic.
    async fn ensure_monitor(
        &self,
        name: &str,
        pool: &Object,
        check: &HealthCheck,
        builder: &Builder<'_>,
    ) -> Result<(), Failure> {
        let state: PoolState = pool.parse()?;
        let current = builder
            .existing(Type::Monitor)
            .find(|monitor| state.healthmonitor_id.as_ref() == Some(&monitor.id));
        if let Some(monitor) = current
            && monitor.name != name
        {
            self.delete(monitor).await?;
        }

        for member in self.members_of(pool, &[]).await? {
            if self.owner(&member).is_some() && member.parse::<Member>()?.monitor_port != Some(check.port) {
                let change = json!({ "monitor_port": check.port });
                self.write(Type::Member, Method::PUT, &path_of(&member)?, change).await?;
            }
        }

        let mut monitor = json!({
            "pool_id": pool.id,
            "type": health::protocol(check),
            "delay": HealthCheck::INTERVAL_SECONDS,
            "timeout": health::TIMEOUT_SECONDS,
            "max_retries": HealthCheck::THRESHOLD,
            "max_retries_down": HealthCheck::THRESHOLD,
        });
        if let Some(path) = health::path(check) {
            monitor = overlay(monitor, &json!({ "url_path": path }));
        }
        builder.ensure(Type::Monitor, name, monitor).await.map(drop)
    }

    async fn ensure_floating_ip(&self, name: &str, port: &str, builder: &Builder<'_>) -> Result<(), Failure> {
        let body = json!({ "floating_network_id": self.external_network().await?, "port_id": port });
        builder.ensure(Type::FloatingIp, name, body).await.map(drop)
    }

    /// The body of a volume. Many clouds have one storage zone for all compute zones, which is then the default.
    async fn volume(&self, size_gib: u64, zone: Option<&str>) -> Result<Value, Failure> {
        let zones = self.volume_zones().await?;
        Ok(
            json!({ "size": size_gib, "availability_zone": zones.iter().find(|known| Some(known.as_str()) == zone) }),
        )
    }

    async fn build_machine(
        &self,
        request: &EnsureRequest,
        spec: &MachineSpec,
        builder: &Builder<'_>,
    ) -> Result<(), Failure> {
        let name = self.site.object_name(&request.path.name);
        let attached = &spec.attached;
        let existing = builder.existing(Type::Server).next();
        let mut server = if existing.is_some() { json!({}) } else { self.new_server(request, spec).await? };

        let (subnet, groups) =
            try_join(self.subnet(attached.network.as_deref()), self.groups(spec.role)).await?;
        let port = json!({
            "network_id": subnet.network_id,
            "fixed_ips": [{ "subnet_id": subnet.id }],
            "security_groups": groups.map(|group| group.id),
        });
        let port = builder.ensure(Type::Port, &name, port).await?;
        let port_state: PortState = port.parse()?;
        if existing.is_some_and(|server| port_state.device_id != server.id) {
            return Err(Failure::invalid(format!("the server of `{}` has lost its port", request.path))
                .with_hint("run `castrum node replace` to create a new machine with the same name"));
        }
        server = overlay(server, &json!({ "networks": [{ "port": port.id }] }));

        // The address comes first, so that the machine never opens a connection from another one.
        if let Some(address) = &attached.address {
            let address = find(self, ResourceKind::Address, address, Type::Address).await?;
            builder
                .ensure(Type::Association, &address.name, json!({ "id": address.id, "port_id": port.id }))
                .await?;
        } else if self.site.options(spec).is_public {
            self.ensure_floating_ip(&name, &port.id, builder).await?;
        }

        let root = match self.ensure_root_volume(spec, builder).await? {
            Some(volume) => json!({ "block_device_mapping_v2": [{
                "uuid": volume.id,
                "source_type": "volume",
                "destination_type": "volume",
                "boot_index": 0,
                "delete_on_termination": true,
            }] }),
            None => json!({ "imageRef": spec.image }),
        };
        let server = builder.ensure(Type::Server, &name, overlay(server, &root)).await?;

        for volume in &attached.volumes {
            let volume = find(self, ResourceKind::Volume, volume, Type::Volume).await?;
            builder
                .ensure(Type::Attachment, &volume.id, json!(Attachment { server_id: server.id.clone() }))
                .await?;
        }
        match &attached.balancer {
            Some(balancer) => self.ensure_members(balancer, spec, &port_state, builder).await,
            None => Ok(()),
        }
    }

    async fn new_server(&self, request: &EnsureRequest, spec: &MachineSpec) -> Result<Value, Failure> {
        let flavor = self.site.machine_type(self, spec).await?;
        self.require_root_disk(spec, &flavor).await?;
        let mut server =
            json!({ "flavorRef": flavor.reference, "user_data": STANDARD.encode(user_data(request)?) });
        if self.settings.config_drive {
            server = overlay(server, &json!({ "config_drive": true }));
        }
        if let Some(zone) = &spec.zone {
            server = overlay(server, &json!({ "availability_zone": zone }));
        }
        Ok(server)
    }

    /// Creates or grows the root volume; `None` if the machine boots from a local disk.
    async fn ensure_root_volume(
        &self,
        spec: &MachineSpec,
        builder: &Builder<'_>,
    ) -> Result<Option<Object>, Failure> {
        let name = match builder.existing(Type::Server).next() {
            Some(server) => root_volume_name(server, builder)?,
            // The name keeps a new machine from booting a leftover volume with another image or in another zone.
            None => (self.settings.root_disk == RootDisk::Volume).then(|| {
                let origin = Digest::of_json(&(&spec.image, &spec.zone));
                self.site.object_name(&format!("{}-root-{}", spec.node, &origin.as_str()[..6]))
            }),
        };
        let Some(name) = name else { return Ok(None) };
        let body = self.volume(spec.size.disk_gib, spec.zone.as_deref()).await?;
        let body = overlay(body, &json!({ "imageRef": spec.image }));
        builder.ensure(Type::Volume, &name, body).await.map(Some)
    }

    async fn ensure_members(
        &self,
        balancer: &str,
        spec: &MachineSpec,
        port: &PortState,
        builder: &Builder<'_>,
    ) -> Result<(), Failure> {
        let pools =
            self.list(Type::Pool, Some(&self.site.path(ResourceKind::LoadBalancer, balancer))).await?;
        let address = port.fixed_ips.first().ok_or_else(|| {
            Failure::invalid(format!("the port of {} has no address", spec.node))
                .with_hint("run `castrum node replace` to create a new machine with the same name")
        })?;

        for &port in &spec.open_ports {
            let name = self.port_name(balancer, port);
            let waiting = || Failure::not_ready(format!("waiting for the pool `{name}`"));
            let pool = pools.iter().find(|pool| pool.name == name).ok_or_else(waiting)?;

            let member = json!({
                "pool_id": pool.id,
                "address": address.ip_address,
                "subnet_id": address.subnet_id,
                "protocol_port": port.number,
                "monitor_port": check_port(&pool.parse()?).ok_or_else(waiting)?,
            });
            // A member's address is immutable, so a new address needs a member with a new name.
            let name = self.port_name(&format!("{}-{}", spec.node, address.ip_address), port);
            builder.ensure(Type::Member, &name, member).await?;
        }
        Ok(())
    }
}

fn check_port(pool: &Pool) -> Option<u16> {
    pool.description.strip_prefix(CHECK_PORT_PREFIX)?.parse().ok()
}

/// The name of the machine's own volume that is attached to `server`.
fn root_volume_name(server: &Object, builder: &Builder<'_>) -> Result<Option<String>, Failure> {
    for volume in builder.existing(Type::Volume) {
        if attached_servers(volume)?.contains(&server.id) {
            return Ok(Some(volume.name.clone()));
        }
    }
    Ok(None)
}

/// The IPv4 ranges from which `group` admits traffic to `port`. The listener must filter, because it hides the client's address.
fn clients(group: &Object, port: Port) -> Result<BTreeSet<String>, Failure> {
    let matching = inbound_rules(group)?.into_iter().map(|listed| listed.rule).filter(|rule| {
        rule.ethertype == "IPv4"
            && rule.protocol == port.protocol.as_str()
            && rule_ports(rule).contains(&port.number)
    });
    let ranges: BTreeSet<_> = matching.filter_map(|rule| rule.remote_ip_prefix).collect();
    // Octavia reads an empty list as no restriction.
    if ranges.is_empty() {
        return Err(Failure::not_ready(format!(
            "waiting for a rule for port {port} in the security group `{}`",
            group.name
        )));
    }
    Ok(ranges)
}
