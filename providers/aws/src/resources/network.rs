//! Networks: a VPC with an internet gateway, public and private subnets, route tables and NAT gateways.
//!
//! This module decides which objects a network needs, and compares them with those that exist.

pub(crate) mod build;
mod delete;

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_ec2::types::{
    Address, InternetGateway, NatGateway, NatGatewayState, RouteState, RouteTable, Subnet, SubnetState, Vpc,
    VpcState,
};
use castrum_kit::status::StatusBuilder;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_model::network::parse_cidr;
use castrum_provider::{Failure, ObservedResource};

pub(crate) use build::ensure;
pub(crate) use delete::remove;

use crate::client::Aws;
use crate::create::choose;
use crate::labels::OwnerTags;
use crate::list::{OwnedObject, Scope, filter};
use crate::resources::address;
use crate::settings::Gateways;

/// The range of all IPv4 addresses.
pub(crate) const ANY_IPV4: &str = "0.0.0.0/0";
// The names of the parts. Those that exist once per zone are followed by the zone.
const VPC: &str = "vpc";
const GATEWAY: &str = "internet-gateway";
const PUBLIC_TABLE: &str = "public-route-table";
pub(crate) const PUBLIC_SUBNET: &str = "public-subnet-";
pub(crate) const PRIVATE_SUBNET: &str = "private-subnet-";
const PRIVATE_TABLE: &str = "private-route-table-";
const NAT: &str = "nat-gateway-";
const NAT_ADDRESS: &str = "nat-address-";

impl Aws {
    /// The ID of the VPC: that of the network resource `name`, or else the site's existing one.
    pub(crate) async fn vpc_id(&self, name: Option<&str>) -> Result<String, Failure> {
        match (name, &self.site.settings.network) {
            (Some(name), _) => self.resolve(ResourceKind::Network, name, VPC).await,
            (None, Some(existing)) => Ok(existing.id.clone()),
            (None, None) => {
                Err(Failure::invalid("the request names no network, and the site has no `network`"))
            }
        }
    }

    /// The ID of a zone's public or private subnet in the network resource `name`, or else in the site's existing VPC.
    pub(crate) async fn subnet_id(
        &self,
        name: Option<&str>,
        zone: &str,
        is_public: bool,
    ) -> Result<String, Failure> {
        let Some(name) = name else {
            return Ok(self.existing_subnet(zone, is_public).await?.subnet_id.clone().unwrap_or_default());
        };
        let part = format!("{}{zone}", if is_public { PUBLIC_SUBNET } else { PRIVATE_SUBNET });
        self.resolve(ResourceKind::Network, name, &part).await
    }

    /// The subnet that the site's `network` setting lists for a zone.
    pub(crate) async fn existing_subnet(&self, zone: &str, is_public: bool) -> Result<&Subnet, Failure> {
        let vpc = self.vpc_id(None).await?;
        let list = || self.describe_subnets(vec![filter("vpc-id", &vpc)]);
        let subnets = self.existing_subnets.get_or_try_init(list).await?;
        let setting = if is_public { "network.publicSubnets" } else { "network.subnets" };
        let problem = |text: String| {
            Failure::invalid(text).with_hint(format!("list one subnet of {vpc} per zone in `{setting}`"))
        };
        let network = self.site.settings.network.iter();
        let mut in_zone = Vec::new();
        for id in
            network.flat_map(|network| if is_public { &network.public_subnets } else { &network.subnets })
        {
            let subnet = subnets.iter().find(|subnet| subnet.subnet_id.as_ref() == Some(id));
            let subnet =
                subnet.ok_or_else(|| problem(format!("the subnet {id} does not exist in the VPC {vpc}")))?;
            in_zone.extend((subnet.availability_zone() == Some(zone)).then_some(subnet));
        }
        match in_zone[..] {
            [subnet] => Ok(subnet),
            _ => Err(problem(format!("`{setting}` has {} subnets in the zone `{zone}`", in_zone.len()))),
        }
    }
}

/// The AWS objects of a network.
#[derive(Debug, Clone)]
pub(crate) struct Parts {
    vpcs: Vec<OwnedObject<Vpc>>,
    gateways: Vec<OwnedObject<InternetGateway>>,
    subnets: Vec<OwnedObject<Subnet>>,
    tables: Vec<OwnedObject<RouteTable>>,
    addresses: Vec<OwnedObject<Address>>,
    nats: Vec<OwnedObject<NatGateway>>,
}

fn of_part<'a, T>(objects: &'a [OwnedObject<T>], part: &str) -> impl Iterator<Item = &'a OwnedObject<T>> {
    objects.iter().filter(move |object| object.label.part() == part)
}

fn attached_vpc(gateway: &InternetGateway) -> Option<&str> {
    gateway.attachments().iter().find_map(|attachment| attachment.vpc_id())
}

/// The target of the table's default route, and whether the route is active (not a blackhole).
pub(crate) fn default_route(table: &RouteTable) -> Option<(&str, bool)> {
    let route = table.routes().iter().find(|route| route.destination_cidr_block() == Some(ANY_IPV4))?;
    let target = route.gateway_id().or(route.nat_gateway_id()).unwrap_or_default();
    Some((target, route.state() != Some(&RouteState::Blackhole)))
}

pub(crate) fn is_associated(table: &RouteTable, subnet: &str) -> bool {
    table.associations().iter().any(|link| link.subnet_id() == Some(subnet))
}

/// The number of addresses in use, besides the five that AWS reserves in every subnet.
fn used_addresses(subnet: &Subnet) -> usize {
    let size = subnet.cidr_block().and_then(parse_cidr).map_or(0, |range| 1_i64 << (32 - range.prefix_len()));
    let free = subnet.available_ip_address_count().map_or(0, i64::from);
    usize::try_from(size - 5 - free).unwrap_or(0)
}

/// Each method that is named after a type of object selects the one to keep.
impl Parts {
    pub(crate) async fn list(aws: &Aws, scope: Scope<'_>) -> Result<Self, Failure> {
        let (vpcs, gateways, subnets, tables, addresses, nats) = tokio::try_join!(
            aws.vpcs(scope),
            aws.gateways(scope),
            aws.subnets(scope),
            aws.route_tables(scope),
            aws.addresses(scope),
            aws.nat_gateways(scope),
        )?;
        Ok(Self { vpcs, gateways, subnets, tables, addresses, nats })
    }

    /// The tags and ID of every object.
    fn objects(&self) -> Vec<(&OwnerTags, &str)> {
        fn of<T>(objects: &[OwnedObject<T>]) -> Vec<(&OwnerTags, &str)> {
            objects.iter().map(|object| (&object.label, object.id.as_str())).collect()
        }
        let Self { vpcs, gateways, subnets, tables, addresses, nats } = self;
        [of(vpcs), of(gateways), of(subnets), of(tables), of(addresses), of(nats)].concat()
    }

    fn retain(mut self, keep: impl Fn(&OwnerTags, &str) -> bool) -> Self {
        self.vpcs.retain(|object| keep(&object.label, &object.id));
        self.gateways.retain(|object| keep(&object.label, &object.id));
        self.subnets.retain(|object| keep(&object.label, &object.id));
        self.tables.retain(|object| keep(&object.label, &object.id));
        self.addresses.retain(|object| keep(&object.label, &object.id));
        self.nats.retain(|object| keep(&object.label, &object.id));
        self
    }

    fn vpc(&self) -> Option<&OwnedObject<Vpc>> {
        choose(&self.vpcs, |vpc| {
            self.gateways.iter().any(|gateway| attached_vpc(&gateway.inner) == vpc.vpc_id())
        })
    }

    fn gateway(&self, vpc: &str) -> Option<&OwnedObject<InternetGateway>> {
        choose(&self.gateways, |gateway| attached_vpc(gateway) == Some(vpc))
    }

    fn subnet(&self, part: &str, vpc: &str) -> Option<&OwnedObject<Subnet>> {
        let subnets = of_part(&self.subnets, part).filter(|subnet| subnet.inner.vpc_id() == Some(vpc));
        choose(subnets, |subnet| used_addresses(subnet) > 0)
    }

    fn table(&self, part: &str, vpc: &str) -> Option<&OwnedObject<RouteTable>> {
        let tables = of_part(&self.tables, part).filter(|table| table.inner.vpc_id() == Some(vpc));
        choose(tables, |table| !table.associations().is_empty())
    }

    fn nat(&self, subnet: &str) -> Option<&OwnedObject<NatGateway>> {
        let in_subnet = self.nats.iter().filter(|nat| nat.inner.subnet_id() == Some(subnet));
        let usable = in_subnet.filter(|nat| nat.inner.state() != Some(&NatGatewayState::Deleting));
        choose(usable, |nat| nat.state() == Some(&NatGatewayState::Available))
    }

    fn address(&self, part: &str, nat: Option<&OwnedObject<NatGateway>>) -> Option<&OwnedObject<Address>> {
        let held = nat
            .and_then(|nat| nat.inner.nat_gateway_addresses().iter().find_map(|held| held.allocation_id()));
        let of_nat = self.addresses.iter().find(|address| Some(address.id.as_str()) == held);
        of_nat.or_else(|| choose(of_part(&self.addresses, part), address::is_used))
    }

    /// The zones of the public or private subnets that contain anything but a NAT gateway of the network.
    fn occupied_zones(&self, prefix: &str) -> Vec<String> {
        let occupied = self.subnets.iter().filter(|subnet| {
            let nats = self.nats.iter().filter(|nat| nat.inner.subnet_id() == Some(&subnet.id));
            used_addresses(&subnet.inner) > nats.count()
        });
        occupied.filter_map(|subnet| subnet.label.part().strip_prefix(prefix)).map(str::to_owned).collect()
    }
}

/// The zones in which a network needs each type of object.
struct Layout {
    public: BTreeSet<String>,
    /// The zones of the private subnets, each with the zone of its NAT gateway.
    private: BTreeMap<String, String>,
    nats: BTreeSet<String>,
}

impl Layout {
    /// The value of the VPC's state tag, from which the layout can be derived without the spec.
    fn state(has_private_subnets: bool, zones: &[String]) -> String {
        format!("{} {}", if has_private_subnets { "nat" } else { "public" }, zones.join(" "))
    }

    /// A subnet that is no longer declared stays, with its outbound route, until it is empty. The planner changes the
    /// network before it moves or removes the machines.
    fn new(state: &str, gateways: Gateways, parts: &Parts) -> Self {
        let mut words = state.split_whitespace();
        let has_private_subnets = words.next() == Some("nat");
        let zones: Vec<String> = words.map(str::to_owned).collect();
        let shared = zones.first().filter(|_| gateways == Gateways::Single);
        let private =
            zones.iter().filter(|_| has_private_subnets).cloned().chain(parts.occupied_zones(PRIVATE_SUBNET));
        let private: BTreeMap<_, _> =
            private.map(|zone| (zone.clone(), shared.cloned().unwrap_or(zone))).collect();
        let nats: BTreeSet<_> = private.values().cloned().collect();
        let public = zones.iter().chain(&nats).cloned().chain(parts.occupied_zones(PUBLIC_SUBNET)).collect();
        Self { public, private, nats }
    }
}

/// Compares the objects of a network with its layout.
struct Inspection<'a> {
    aws: &'a Aws,
    status: StatusBuilder,
    needed: BTreeSet<&'a str>,
}

impl<'a> Inspection<'a> {
    fn need<T>(&mut self, part: &str, object: Option<&'a OwnedObject<T>>) -> Option<&'a OwnedObject<T>> {
        if let Some(object) = object {
            self.needed.insert(&object.id);
            self.aws.cache_id(&object.label.path, part, &object.id);
            self.aws.check_tags(&object.label, &mut self.status);
        } else {
            self.status.add_problem(format!("its {part} is missing"));
        }
        object
    }

    /// Checks a subnet, and that `table` routes its outbound traffic to `target`.
    fn subnet(
        &mut self,
        part: &str,
        subnet: Option<&'a OwnedObject<Subnet>>,
        table: Option<&OwnedObject<RouteTable>>,
        target: Option<&str>,
    ) {
        let Some(subnet) = self.need(part, subnet) else { return };
        self.status.require(
            subnet.inner.state() != Some(&SubnetState::Pending),
            &format!("its {part} is being created"),
        );
        if let (Some(table), Some(target)) = (table, target) {
            let is_routed = is_associated(&table.inner, &subnet.id)
                && default_route(&table.inner) == Some((target, true));
            self.status.require(is_routed, &format!("its {part} has no default route to {target}"));
        }
    }

    /// Returns `None` if the network has no objects.
    fn new(aws: &'a Aws, path: &ResourcePath, parts: &'a Parts) -> Option<Self> {
        let Some(vpc) = parts.vpc() else {
            let (label, id) = parts.objects().into_iter().next()?;
            return Some(Self {
                aws,
                status: StatusBuilder::remnant(path, id, label.part()),
                needed: [id].into(),
            });
        };
        aws.cache_id(path, VPC, &vpc.id);

        let mut this = Self { aws, status: aws.status(vpc), needed: [vpc.id.as_str()].into() };
        this.status.require(vpc.inner.state() != Some(&VpcState::Pending), "it is being created");
        this.status.require(vpc.label.state().is_some(), "its `castrum-state` tag is missing");
        let layout = Layout::new(vpc.label.state().unwrap_or_default(), aws.settings.gateways, parts);
        let incomplete = vpc.label.spec().is_none().then(|| aws.status(vpc));

        let vpc = vpc.id.as_str();
        let gateway = this.need(GATEWAY, parts.gateway(vpc));
        let is_attached = gateway.is_none_or(|gateway| attached_vpc(&gateway.inner) == Some(vpc));
        this.status.require(is_attached, "its internet gateway is detached");
        let table = this.need(PUBLIC_TABLE, parts.table(PUBLIC_TABLE, vpc));

        let mut nats = BTreeMap::new();
        for zone in &layout.public {
            let [part, nat_part, address] =
                [PUBLIC_SUBNET, NAT, NAT_ADDRESS].map(|prefix| format!("{prefix}{zone}"));
            let subnet = parts.subnet(&part, vpc);
            this.subnet(&part, subnet, table, gateway.map(|gateway| gateway.id.as_str()));
            if layout.nats.contains(zone) {
                let nat = this.need(&nat_part, subnet.and_then(|subnet| parts.nat(&subnet.id)));
                this.need(&address, parts.address(&address, nat));
                let is_pending = nat.is_some_and(|nat| nat.inner.state() == Some(&NatGatewayState::Pending));
                this.status.require(!is_pending, &format!("its {nat_part} is being created"));
                nats.extend(nat.map(|nat| (zone, nat.id.as_str())));
            }
        }

        for (zone, nat_zone) in &layout.private {
            let [part, table] = [PRIVATE_SUBNET, PRIVATE_TABLE].map(|prefix| format!("{prefix}{zone}"));
            let table = this.need(&table, parts.table(&table, vpc));
            this.subnet(&part, parts.subnet(&part, vpc), table, nats.get(nat_zone).copied());
        }

        // A list of all that an interrupted creation lacks would only be noise.
        this.status = incomplete.unwrap_or(this.status);
        Some(this)
    }
}

/// The status of a network, regardless of objects that it does not need. A subnet may become empty at any time after
/// `ensure`, which must not keep the caller waiting.
pub(crate) fn status_of(aws: &Aws, path: &ResourcePath, parts: &Parts) -> Option<ObservedResource> {
    Some(Inspection::new(aws, path, parts)?.status.build())
}

/// The statuses of the site's networks. They name every object that [`ensure`] will delete.
pub(crate) fn statuses(aws: &Aws, all: &Parts) -> Vec<ObservedResource> {
    let paths: BTreeSet<_> = all.objects().into_iter().map(|(label, _)| &label.path).collect();
    let status_of = |path: &ResourcePath| {
        let parts = all.clone().retain(|label, _| label.path == *path);
        let Inspection { mut status, needed, .. } = Inspection::new(aws, path, &parts)?;
        for (label, id) in parts.objects().into_iter().filter(|(_, id)| !needed.contains(id)) {
            status.add_problem(format!("the {} {id} is not needed and will be deleted", label.part()));
        }
        Some(status.build())
    };
    paths.into_iter().filter(|path| path.kind == ResourceKind::Network).filter_map(status_of).collect()
}
