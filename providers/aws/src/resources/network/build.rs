//! Creates and repairs the objects of a network, concurrently where they are independent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use aws_sdk_ec2::operation::create_vpc::builders::CreateVpcFluentBuilder;
use aws_sdk_ec2::types::{
    AttributeBooleanValue, NatGateway, NatGatewayState, ResourceType, RouteTable, Subnet, Vpc,
    VpcAttributeName,
};
use castrum_kit::cidr;
use castrum_kit::status::change_of;
use castrum_kit::wait::Backoff;
use castrum_model::names::ResourcePath;
use castrum_model::network::parse_cidr;
use castrum_provider::{Change, EnsureRequest, Failure, NetworkSpec};
use futures_util::future::join_all;

use super::delete::{delete, detach, read_nat};
use super::{
    ANY_IPV4, GATEWAY, Layout, NAT, NAT_ADDRESS, PRIVATE_SUBNET, PRIVATE_TABLE, PUBLIC_SUBNET, PUBLIC_TABLE,
    Parts, VPC, attached_vpc, default_route, is_associated,
};
use crate::client::Aws;
use crate::create::{MAX_TOKEN_ATTEMPTS, all_ok};
use crate::failure::{SdkResult, TOKEN_MISMATCH, not_listed, service_failure};
use crate::labels::{pending, with_state};
use crate::list::{OwnedObject, Scope, filter};
use crate::resources::address;

struct Builder<'a> {
    aws: &'a Aws,
    path: &'a ResourcePath,
    before: &'a Parts,
    vpc: &'a OwnedObject<Vpc>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The IDs of the objects that the network needs, by part.
    ids: BTreeMap<String, String>,
    has_changed: bool,
}

/// Creates whichever objects are missing, and deletes duplicates and those that are no longer needed.
pub(crate) async fn ensure(
    aws: &Aws,
    request: &EnsureRequest,
    spec: &NetworkSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let before = Box::pin(Parts::list(aws, Scope::One(path))).await?;
    let state = Layout::state(spec.egress || aws.site.settings.private, &spec.zones);
    let layout = Layout::new(&state, aws.settings.gateways, &before);
    let vpc = ensure_vpc(aws, path, spec, &state, &before).await?;
    let builder = Builder { aws, path, before: &before, vpc: &vpc, progress: Mutex::default() };
    Box::pin(builder.build(&layout)).await?;
    let Progress { ids, mut has_changed } =
        builder.progress.into_inner().unwrap_or_else(PoisonError::into_inner);
    // List again after a change, because a concurrent call may have created objects too.
    let all = if has_changed { Box::pin(Parts::list(aws, Scope::One(path))).await? } else { before.clone() };
    let surplus = all.retain(|_, id| id != vpc.id && !ids.values().any(|needed| needed == id));
    has_changed |= !surplus.objects().is_empty();
    Box::pin(delete(aws, &surplus)).await?;
    has_changed |= aws.retag(&vpc, with_state(aws.final_tags(request, VPC), &state)).await?;
    Ok(change_of(before.vpcs.is_empty(), has_changed))
}

async fn ensure_vpc(
    aws: &Aws,
    path: &ResourcePath,
    spec: &NetworkSpec,
    state: &str,
    before: &Parts,
) -> Result<OwnedObject<Vpc>, Failure> {
    let cidr = cidr::of_network(&aws.site.cluster, spec);
    let Some(vpc) = before.vpc() else {
        let call = create_call(aws, path, spec, state);
        let create = Box::pin(async { Ok(call.send().await.classify("CreateVpc").map(drop)?) });
        return aws.create_once(path, VPC, create, || aws.vpcs(Scope::One(path))).await;
    };
    let current = vpc.inner.cidr_block().unwrap_or_default();
    if current != cidr {
        return Err(Failure::invalid(format!(
            "cannot change the range of `{path}` from {current} to {cidr}"
        ))
        .with_hint("restore the site's previous `cidr`, or destroy the cluster first"));
    }
    Ok(vpc.clone())
}

impl Builder<'_> {
    async fn build(&self, layout: &Layout) -> Result<(), Failure> {
        let (names, gateway, subnets) = tokio::join!(
            Box::pin(self.dns_hostnames()),
            Box::pin(self.gateway()),
            Box::pin(self.subnets(layout))
        );
        names.and(gateway).and(subnets)?;
        let public: Vec<_> = layout.public.iter().map(|zone| self.id(PUBLIC_SUBNET, zone)).collect();
        let nats = join_all(layout.nats.iter().map(|zone| self.nat(zone)));
        let (routes, nats) =
            tokio::join!(Box::pin(self.routes(PUBLIC_TABLE.to_owned(), public, self.id(GATEWAY, ""))), nats);
        routes.and(all_ok(nats))?;
        let routes = join_all(layout.private.iter().map(|(zone, nat_zone)| {
            self.routes(
                format!("{PRIVATE_TABLE}{zone}"),
                vec![self.id(PRIVATE_SUBNET, zone)],
                self.id(NAT, nat_zone),
            )
        }));
        all_ok(routes.await).map(drop)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The ID of a part that an earlier step has kept.
    fn id(&self, prefix: &str, zone: &str) -> String {
        self.progress().ids[&format!("{prefix}{zone}")].clone()
    }

    /// Records that the network needs the object, and completes its tags.
    async fn keep<T>(&self, part: &str, object: &OwnedObject<T>) -> Result<(), Failure> {
        let is_retagged = self.aws.retag(object, self.aws.tags(self.path, part)).await?;
        let mut progress = self.progress();
        progress.ids.insert(part.to_owned(), object.id.clone());
        progress.has_changed |= is_retagged;
        Ok(())
    }

    async fn dns_hostnames(&self) -> Result<(), Failure> {
        let ec2 = &self.aws.ec2;
        let vpc = &self.vpc.id;
        let call = ec2.describe_vpc_attribute().vpc_id(vpc).attribute(VpcAttributeName::EnableDnsHostnames);
        let attribute = call.send().await.classify("DescribeVpcAttribute")?;
        if attribute.enable_dns_hostnames().and_then(AttributeBooleanValue::value) != Some(true) {
            let on = AttributeBooleanValue::builder().value(true).build();
            let call = ec2.modify_vpc_attribute().vpc_id(vpc).enable_dns_hostnames(on);
            call.send().await.classify("ModifyVpcAttribute")?;
            self.progress().has_changed = true;
        }
        Ok(())
    }

    async fn gateway(&self) -> Result<(), Failure> {
        let Self { aws, path, .. } = *self;
        let vpc = self.vpc.id.as_str();
        let gateway = if let Some(gateway) = self.before.gateway(vpc) {
            gateway.clone()
        } else {
            let tags = pending(ResourceType::InternetGateway, aws.tags(path, GATEWAY));
            let call = aws.ec2.create_internet_gateway().tag_specifications(tags);
            let create =
                Box::pin(async { Ok(call.send().await.classify("CreateInternetGateway").map(drop)?) });
            aws.create_once(path, GATEWAY, create, || aws.gateways(Scope::One(path))).await?
        };
        if attached_vpc(&gateway.inner) != Some(vpc) {
            detach(aws, &gateway).await?;
            let call = aws.ec2.attach_internet_gateway().internet_gateway_id(&gateway.id).vpc_id(vpc);
            call.send().await.tolerate("AttachInternetGateway", &["Resource.AlreadyAssociated"])?;
            self.progress().has_changed = true;
        }
        self.keep(GATEWAY, &gateway).await
    }

    async fn subnets(&self, layout: &Layout) -> Result<(), Failure> {
        // One listing shows both the network's subnets and the free ranges. If it is stale, a repeated call chooses the same
        // range again, which AWS refuses.
        let all = self.aws.describe_subnets(vec![filter("vpc-id", &self.vpc.id)]).await?;
        let mut taken: Vec<_> = all.iter().filter_map(|subnet| parse_cidr(subnet.cidr_block()?)).collect();
        let subnets =
            self.aws.owned(Scope::One(self.path), all, |subnet| (subnet.tags(), subnet.subnet_id()));
        let parts = Parts { subnets, ..self.before.clone() };

        let network = self.vpc.inner.cidr_block().and_then(parse_cidr);
        let mut steps = Vec::new();
        for (prefix, zones) in [
            (PUBLIC_SUBNET, layout.public.clone()),
            (PRIVATE_SUBNET, layout.private.keys().cloned().collect()),
        ] {
            for zone in zones {
                let part = format!("{prefix}{zone}");
                let existing = parts.subnet(&part, &self.vpc.id);
                let range = network
                    .filter(|_| existing.is_none())
                    .and_then(|network| cidr::first_free(network, &taken));
                taken.extend(range);
                steps.push(self.subnet(part, zone, existing, range.map(|range| range.to_string())));
            }
        }

        all_ok(join_all(steps).await).map(drop)
    }

    /// Keeps the `existing` subnet, or else creates one with the free `range`.
    async fn subnet(
        &self,
        part: String,
        zone: String,
        existing: Option<&OwnedObject<Subnet>>,
        range: Option<String>,
    ) -> Result<(), Failure> {
        let Self { aws, path, .. } = *self;
        if let Some(subnet) = existing {
            return self.keep(&part, subnet).await;
        }

        let range = range.ok_or_else(|| {
            Failure::invalid(format!("`{path}` has no free address range for its {part}"))
                .with_hint("list fewer `zones`")
        })?;

        let call = aws.ec2.create_subnet().vpc_id(&self.vpc.id).availability_zone(zone).cidr_block(range);
        let call = call.tag_specifications(pending(ResourceType::Subnet, aws.tags(path, &part)));
        let create = Box::pin(async { Ok(call.send().await.classify("CreateSubnet").map(drop)?) });
        let list = || async {
            let subnets = aws.subnets(Scope::Part(path, &part)).await?.into_iter();
            Ok(subnets.filter(|subnet| subnet.inner.vpc_id() == Some(&self.vpc.id)).collect())
        };
        self.keep(&part, &aws.create_once(path, &part, create, list).await?).await
    }

    /// Ensures the route table `part`, which sends the outbound traffic of `subnets` to an internet or NAT gateway.
    async fn routes(&self, part: String, subnets: Vec<String>, target: String) -> Result<(), Failure> {
        let Self { aws, path, .. } = *self;
        let vpc = self.vpc.id.as_str();

        let create = |token: String| {
            let tags = pending(ResourceType::RouteTable, aws.tags(path, &part));
            let call = aws.ec2.create_route_table().vpc_id(vpc).tag_specifications(tags).client_token(token);
            Box::pin(async { Ok(call.send().await.tolerate("CreateRouteTable", TOKEN_MISMATCH)?.is_some()) })
        };
        let list = || async {
            let tables = aws.route_tables(Scope::Part(path, &part)).await?.into_iter();
            Ok(tables.filter(|table| table.inner.vpc_id() == Some(vpc)).collect())
        };

        let table = match self.before.table(&part, vpc) {
            Some(table) => table.clone(),
            None => aws.create_with_token(path, &part, create, list).await?,
        };
        self.keep(&part, &table).await?;

        self.default_route(&table, &target).await?;
        for subnet in &subnets {
            if !is_associated(&table.inner, subnet) {
                self.associate(&table.id, subnet).await?;
            }
        }
        Ok(())
    }

    async fn default_route(&self, table: &OwnedObject<RouteTable>, target: &str) -> Result<(), Failure> {
        let ec2 = &self.aws.ec2;
        let nat = target.starts_with("nat-").then(|| target.to_owned());
        let internet = nat.is_none().then(|| target.to_owned());
        match default_route(&table.inner) {
            Some((current, true)) if current == target => return Ok(()),
            Some(_) => {
                let call = ec2.replace_route().route_table_id(&table.id).destination_cidr_block(ANY_IPV4);
                call.set_gateway_id(internet)
                    .set_nat_gateway_id(nat)
                    .send()
                    .await
                    .classify("ReplaceRoute")?;
            }
            None => {
                let call = ec2.create_route().route_table_id(&table.id).destination_cidr_block(ANY_IPV4);
                call.set_gateway_id(internet).set_nat_gateway_id(nat).send().await.classify("CreateRoute")?;
            }
        }
        self.progress().has_changed = true;
        Ok(())
    }

    async fn associate(&self, table: &str, subnet: &str) -> Result<(), Failure> {
        let found = self.aws.describe_route_tables(vec![filter("association.subnet-id", subnet)]).await?;
        let link =
            found.iter().flat_map(RouteTable::associations).find(|link| link.subnet_id() == Some(subnet));
        match link {
            Some(link) if link.route_table_id() == Some(table) => return Ok(()),
            Some(link) => {
                let call = self.aws.ec2.replace_route_table_association().route_table_id(table);
                let call = call.set_association_id(link.route_table_association_id.clone());
                call.send().await.classify("ReplaceRouteTableAssociation")?;
            }
            None => {
                let call = self.aws.ec2.associate_route_table().subnet_id(subnet).route_table_id(table);
                call.send().await.classify("AssociateRouteTable")?;
            }
        }
        self.progress().has_changed = true;
        Ok(())
    }

    /// Ensures a zone's NAT gateway with its address, and waits until it is available.
    async fn nat(&self, zone: &str) -> Result<(), Failure> {
        let Self { aws, path, .. } = *self;
        let subnet = self.id(PUBLIC_SUBNET, zone);
        let [part, address_part] = [NAT, NAT_ADDRESS].map(|prefix| format!("{prefix}{zone}"));
        let existing = self.before.nat(&subnet);

        let address = match self.before.address(&address_part, existing) {
            Some(address) => address.clone(),
            None => address::allocate(aws, path, &address_part).await?,
        };
        self.keep(&address_part, &address).await?;

        let nat = match existing {
            Some(nat) => nat.clone(),
            None => Box::pin(self.create_nat(&part, &subnet, &address.id)).await?,
        };

        let mut current = Some(nat.inner.clone());
        let mut backoff = Backoff::new();
        loop {
            match current.as_ref().and_then(|nat| Some((nat, nat.state()?))) {
                Some((_, NatGatewayState::Available)) => return self.keep(&part, &nat).await,
                Some((failed, NatGatewayState::Failed)) => {
                    let code = failed.failure_code();
                    let message = failed.failure_message();
                    return Err(service_failure("CreateNatGateway", code, message, 400));
                }
                _ => backoff.wait(|| format!("the {part} of `{path}` is still being created")).await?,
            }
            current = read_nat(aws, &nat.id).await?;
        }
    }

    /// Like [`Aws::create_with_token`], but does not mistake a gateway that fails at once for a spent token.
    async fn create_nat(
        &self,
        part: &str,
        subnet: &str,
        address: &str,
    ) -> Result<OwnedObject<NatGateway>, Failure> {
        let Self { aws, path, .. } = *self;
        let list = || aws.tagged_nat_gateways(Scope::Part(path, part));
        let is_live = |nat: &NatGateway| {
            matches!(nat.state(), Some(NatGatewayState::Pending | NatGatewayState::Available))
        };
        let dead: BTreeSet<_> =
            list().await?.into_iter().filter(|nat| !is_live(&nat.inner)).map(|nat| nat.id).collect();

        for attempt in 0..MAX_TOKEN_ATTEMPTS {
            let call = aws.ec2.create_nat_gateway().subnet_id(subnet).allocation_id(address);
            let call = call.tag_specifications(pending(ResourceType::Natgateway, aws.tags(path, part)));
            let call = call.client_token(format!("{}{attempt}", aws.token_prefix(path, part)));
            let response = call.send().await.tolerate("CreateNatGateway", TOKEN_MISMATCH)?;

            let id = response.and_then(|response| response.nat_gateway?.nat_gateway_id);
            let Some(id) = id.filter(|id| !dead.contains(id) && !aws.cache().deleted_ids.contains(id)) else {
                continue;
            };

            let is_missing = |nats: &Vec<OwnedObject<NatGateway>>| nats.iter().all(|nat| nat.id != id);
            let nat = aws.relist_while(is_missing, list).await?.into_iter().find(|nat| nat.id == id);
            if let Some(nat) =
                nat.filter(|nat| is_live(&nat.inner) || nat.inner.state() == Some(&NatGatewayState::Failed))
            {
                return Ok(nat);
            }
        }

        Err(not_listed(part, path))
    }
}

pub(crate) fn create_call(
    aws: &Aws,
    path: &ResourcePath,
    spec: &NetworkSpec,
    state: &str,
) -> CreateVpcFluentBuilder {
    let tags = pending(ResourceType::Vpc, with_state(aws.tags(path, VPC), state));
    aws.ec2.create_vpc().cidr_block(cidr::of_network(&aws.site.cluster, spec)).tag_specifications(tags)
}
