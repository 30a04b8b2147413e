//! The objects that make up a network, a firewall, a volume and a load balancer.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kit::json::overlay;
use castrum_kit::objects::{self, Builder};
use castrum_kit::{cidr, health};
use castrum_model::names::{Digest, ResourceKind, Role};
use castrum_model::network::{Port, PortRange, Protocol};
use castrum_provider::{
    Failure, FirewallSpec, HealthCheck, LoadBalancerSpec, NetworkSpec, TrafficSource, VolumeSpec,
};
use futures_util::future::{try_join, try_join_all};
use serde_json::{Value, json};

use crate::cloud::{Gcp, Placement, require_zone};
use crate::model::{Gib, Probe, ReservedAddress, Subnet};
use crate::types::Type;

/// Lower numbers win. Both precede the default of 1000, so that the broad rules of an existing network do not apply.
const ALLOW_PRIORITY: u16 = 900;
const DENY_PRIORITY: u16 = 901;
/// Follows the rules of Kubernetes' cloud controller manager, which have the priority 999 or 1000.
const LATE_DENY_PRIORITY: u16 = 1001;

/// The sources of health checks: <https://cloud.google.com/load-balancing/docs/health-check-concepts#ip-ranges>.
const EXTERNAL_PROBES: &[&str] = &["35.191.0.0/16", "209.85.152.0/22", "209.85.204.0/22"];
const INTERNAL_PROBES: &[&str] = &["35.191.0.0/16", "130.211.0.0/22"];

/// How long a machine that leaves a load balancer keeps its connections.
const DRAIN_SECONDS: u16 = 30;

impl Gcp {
    /// The network resource `name`, or else the site's existing network.
    pub async fn placement(&self, name: Option<&str>) -> Result<Placement, Failure> {
        let Some(name) = name else {
            let missing =
                || Failure::invalid("the spec names no network, and the site has no `network` setting");
            return self.existing_network().ok_or_else(missing);
        };
        let subnet = objects::find(self, ResourceKind::Network, name, Type::Subnet).await?;
        Ok(Placement { network: subnet.parse::<Subnet>()?.network.into(), subnet: subnet.id })
    }

    /// The network tag that makes the firewall's rules for `role` apply to an instance.
    pub fn network_tag(&self, role: Role) -> String {
        self.site.object_name(role.as_str())
    }

    pub fn group_name(&self, balancer: &str, zone: &str) -> String {
        self.site.object_name(&format!("{balancer}-{zone}"))
    }

    pub async fn build_network(
        &self,
        name: &str,
        spec: &NetworkSpec,
        builder: &Builder<'_, Self>,
    ) -> Result<(), Failure> {
        let name = self.site.object_name(name);

        // Container networks assume an MTU of 1500, and the default is 1460.
        let network = json!({ "autoCreateSubnetworks": false, "mtu": 1500 });
        let network = builder.ensure(Type::Network, &name, network).await?.id;

        let range = cidr::of_network(&self.site.cluster, spec);
        let subnet = json!({ "network": network, "ipCidrRange": range, "privateIpGoogleAccess": true });
        builder.ensure(Type::Subnet, &name, subnet).await?;

        let nat = (spec.egress || self.site.settings.private).then(|| {
            json!({
                "name": name,
                "natIpAllocateOption": "AUTO_ONLY",
                "sourceSubnetworkIpRangesToNat": "ALL_SUBNETWORKS_ALL_IP_RANGES",
                // Static allocation limits a machine to 64 connections per destination.
                "enableDynamicPortAllocation": true,
                "enableEndpointIndependentMapping": false,
            })
        });
        builder.ensure(Type::Router, &name, json!({ "network": network, "nats": nat.as_slice() })).await?;
        Ok(())
    }

    pub async fn build_firewall(
        &self,
        name: &str,
        spec: &FirewallSpec,
        builder: &Builder<'_, Self>,
    ) -> Result<(), Failure> {
        let network = self.placement(spec.network.as_deref()).await?.network;
        // Every managed field is present, so that an update clears those that were set by hand.
        let rule = |fields: Value| {
            let defaults = json!({
                "network": network, "direction": "INGRESS", "disabled": false, "allowed": [], "denied": [],
                "sourceRanges": [], "sourceTags": [], "sourceServiceAccounts": [],
                "destinationRanges": [], "targetServiceAccounts": [],
            });
            overlay(defaults, &fields)
        };
        let deny = json!({
            "priority": DENY_PRIORITY,
            "denied": [{ "IPProtocol": "all" }],
            "sourceRanges": ["0.0.0.0/0"],
            "targetTags": [self.network_tag(Role::Master), self.network_tag(Role::PublicAgent)],
        });
        builder.ensure(Type::Firewall, &self.site.object_name(&format!("{name}-deny")), rule(deny)).await?;

        let mut grouped: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for rule in &spec.rules {
            grouped.entry((rule.to, &rule.from)).or_default().insert(rule.ports);
        }
        let mut rules = Vec::new();
        for ((to, from), ports) in grouped {
            let (source_name, source) = self.source(from);
            let allowed = traffic(&ports);
            let allow = json!({ "priority": ALLOW_PRIORITY, "allowed": allowed, "targetTags": [self.network_tag(to)] });
            rules.push((
                self.site.object_name(&format!("{to}-from-{source_name}")),
                rule(overlay(allow, &source)),
            ));
        }
        for (suffix, fields) in agent_rules(spec) {
            let fields = overlay(fields, &json!({ "targetTags": [self.network_tag(Role::Agent)] }));
            rules.push((self.site.object_name(&format!("{}-{suffix}", Role::Agent)), rule(fields)));
        }
        ensure_all(builder, Type::Firewall, rules).await?;
        Ok(())
    }

    /// The part of a rule's name, and the fields, that select a source.
    fn source(&self, source: &TrafficSource) -> (String, Value) {
        let ranges = |name: &str, ranges: Value| (name.to_owned(), json!({ "sourceRanges": ranges }));
        let roles = |name: &str, roles: &[Role]| {
            let tags: Vec<_> = roles.iter().map(|role| self.network_tag(*role)).collect();
            (name.to_owned(), json!({ "sourceTags": tags }))
        };
        match source {
            TrafficSource::Nodes => roles("nodes", &Role::ALL),
            TrafficSource::Role(role) => roles(role.as_str(), &[*role]),
            // A passthrough load balancer keeps the client's address, so the other rules decide who may connect.
            TrafficSource::LoadBalancer if self.site.settings.private => {
                ranges("probes", json!(INTERNAL_PROBES))
            }
            TrafficSource::LoadBalancer => ranges("probes", json!(EXTERNAL_PROBES)),
            TrafficSource::Admin => {
                ranges("admin", self.site.settings.admin.iter().map(ToString::to_string).collect())
            }
            TrafficSource::Anywhere => ranges("anywhere", json!(["0.0.0.0/0"])),
            TrafficSource::Cidr(range) => ranges(&Digest::of(range.as_bytes()).as_str()[..8], json!([range])),
        }
    }

    pub async fn build_address(&self, name: &str, builder: &Builder<'_, Self>) -> Result<(), Failure> {
        builder.ensure(Type::Address, &self.site.object_name(name), external_address()).await?;
        Ok(())
    }

    pub async fn build_volume(
        &self,
        name: &str,
        spec: &VolumeSpec,
        builder: &Builder<'_, Self>,
    ) -> Result<(), Failure> {
        let zone = require_zone(Some(&spec.zone))?;
        let disk = json!({ "zone": zone, "sizeGb": Gib(spec.size_gib), "type": self.disk_type_link(zone) });
        builder.ensure(Type::Disk, &self.site.object_name(name), disk).await?;
        Ok(())
    }

    /// A passthrough Network Load Balancer. Each port has its own backend service, because that has only one health check.
    pub async fn build_balancer(
        &self,
        name: &str,
        spec: &LoadBalancerSpec,
        builder: &Builder<'_, Self>,
    ) -> Result<(), Failure> {
        let Placement { network, subnet } = self.placement(spec.network.as_deref()).await?;
        let (address, service_scheme, rule_scheme) = if self.site.settings.private {
            (
                json!({ "addressType": "INTERNAL", "purpose": "SHARED_LOADBALANCER_VIP", "subnetwork": subnet }),
                json!({ "loadBalancingScheme": "INTERNAL", "network": network }),
                json!({ "loadBalancingScheme": "INTERNAL", "network": network, "subnetwork": subnet }),
            )
        } else {
            let scheme = json!({ "loadBalancingScheme": "EXTERNAL" });
            (external_address(), scheme.clone(), overlay(scheme, &json!({ "networkTier": "PREMIUM" })))
        };
        let address = builder.ensure(Type::Address, &self.site.object_name(name), address).await?;
        let ReservedAddress { address } = address.parse()?;

        // An empty group needs a network before a backend service accepts it.
        let group =
            |zone: &String| (self.group_name(name, zone), json!({ "zone": zone, "network": network }));
        let check_name =
            |check: &HealthCheck| self.site.object_name(&format!("{name}-{}", health::name(check)));
        let checks =
            health::checks(spec).iter().map(|check| (check_name(check), health_check(check))).collect();
        let (groups, _) = try_join(
            ensure_all(builder, Type::InstanceGroup, spec.zones.iter().map(group).collect()),
            ensure_all(builder, Type::HealthCheck, checks),
        )
        .await?;

        let backends: Vec<_> =
            groups.iter().map(|group| json!({ "group": group, "balancingMode": "CONNECTION" })).collect();
        let mut services = Vec::new();
        let mut rules = Vec::new();
        for port @ Port { number, protocol } in spec.ports.iter().copied() {
            let name = self.site.object_name(&format!("{name}-{}-{number}", protocol.as_str()));
            let protocol = protocol.as_str().to_uppercase();
            let service = json!({
                "protocol": protocol,
                "backends": backends,
                "healthChecks": [self.link(Type::HealthCheck, "", &check_name(&spec.health_check(port)))],
                "connectionDraining": { "drainingTimeoutSec": DRAIN_SECONDS },
            });
            let rule = json!({
                "IPAddress": address,
                "IPProtocol": protocol,
                "ports": [number.to_string()],
                "backendService": self.link(Type::BackendService, "", &name),
            });
            services.push((name.clone(), overlay(service, &service_scheme)));
            rules.push((name, overlay(rule, &rule_scheme)));
        }
        ensure_all(builder, Type::BackendService, services).await?;
        ensure_all(builder, Type::ForwardingRule, rules).await?;
        Ok(())
    }
}

/// The `allowed` or `denied` field of a firewall rule.
fn traffic(ports: &BTreeSet<PortRange>) -> Value {
    let mut by_protocol: BTreeMap<Protocol, Vec<String>> = BTreeMap::new();
    for range in ports {
        by_protocol.entry(range.protocol).or_default().push(range.numbers());
    }
    by_protocol.iter().map(|(protocol, ports)| json!({ "IPProtocol": protocol, "ports": ports })).collect()
}

/// The additional rules for private agents, by name suffix. They let the cloud controller manager open the ports of Services.
/// The rules of an existing network have the same priority as its rules, so the cluster's own ports are denied earlier.
fn agent_rules(spec: &FirewallSpec) -> Vec<(&'static str, Value)> {
    let deny = |priority: u16, denied: Value| json!({ "priority": priority, "denied": denied, "sourceRanges": ["0.0.0.0/0"] });
    let own_ports: BTreeSet<_> =
        spec.rules.iter().filter(|rule| rule.to == Role::Agent).map(|rule| rule.ports).collect();
    if own_ports.is_empty() {
        return vec![("deny-rest", deny(DENY_PRIORITY, json!([{ "IPProtocol": "all" }])))];
    }

    // A Service's health check may use any of the cluster's own ports, such as a node port.
    let probes = json!({
        "priority": ALLOW_PRIORITY,
        "allowed": [{ "IPProtocol": "tcp" }],
        "sourceRanges": EXTERNAL_PROBES.iter().chain(INTERNAL_PROBES).collect::<BTreeSet<_>>(),
    });
    vec![
        ("service-probes", probes),
        ("deny-own-ports", deny(DENY_PRIORITY, traffic(&own_ports))),
        ("deny-rest", deny(LATE_DENY_PRIORITY, json!([{ "IPProtocol": "all" }]))),
    ]
}

fn health_check(check: &HealthCheck) -> Value {
    let protocol = health::protocol(check);
    let probe_field = format!("{}HealthCheck", protocol.to_lowercase());
    let probe = Probe { port: Some(check.port), request_path: health::path(check).map(str::to_owned) };
    json!({
        "type": protocol,
        probe_field: probe,
        "checkIntervalSec": HealthCheck::INTERVAL_SECONDS,
        "timeoutSec": health::TIMEOUT_SECONDS,
        "healthyThreshold": HealthCheck::THRESHOLD,
        "unhealthyThreshold": HealthCheck::THRESHOLD,
    })
}

/// The tier is explicit, because an address and its user must agree on it whatever the project's default is.
fn external_address() -> Value {
    json!({ "addressType": "EXTERNAL", "networkTier": "PREMIUM" })
}

/// Ensures objects, given by name and body, concurrently. Returns their links.
async fn ensure_all(
    builder: &Builder<'_, Gcp>,
    object_type: Type,
    objects: Vec<(String, Value)>,
) -> Result<Vec<String>, Failure> {
    let ensure =
        |(name, body): (String, Value)| async move { Ok(builder.ensure(object_type, &name, body).await?.id) };
    try_join_all(objects.into_iter().map(ensure)).await
}
