//! Checks the account before anything is created: images, instance profiles, the existing VPC, IAM permissions and the
//! Elastic IP quota. EC2 does not report the vCPU quota.

mod dry_run;

use std::collections::BTreeMap;

use aws_sdk_ec2::types::AccountAttribute;
use castrum_kit::Cloud as _;
use castrum_kit::preflight::{Demand, Quota};
use castrum_model::names::ResourceKind;
use castrum_provider::Failure;

use crate::client::Aws;
use crate::failure::{ELASTIC_IP_QUOTA_HINT, SdkResult};
use crate::list::filter;
use crate::resources::machine::attachments::device;
use crate::resources::network::{default_route, is_associated};

pub(crate) async fn check(aws: &Aws, demand: &Demand<'_>) -> Vec<Failure> {
    let mut failures = Box::pin(dry_run::check(aws, demand)).await;
    failures.extend(Box::pin(check_existing_network(aws, demand)).await.err());
    failures.extend(Box::pin(check_elastic_ip_quota(aws, demand)).await.err());
    for machine in &demand.machines {
        failures.extend(device(machine.spec.disks.len().saturating_sub(1)).err());
    }
    failures
}

/// Checks that each zone has its subnets, and that these have enough free addresses and the right default route.
async fn check_existing_network(aws: &Aws, demand: &Demand<'_>) -> Result<(), Failure> {
    let settings = &aws.site.settings;
    let Some(network) = &settings.network else { return Ok(()) };
    let tables = aws.describe_route_tables(vec![filter("vpc-id", &network.id)]).await?;
    let main = tables.iter().find(|table| table.associations().iter().any(|link| link.main() == Some(true)));

    // The number of new machines by zone and whether they are public. Load balancers are in every zone.
    let mut needed = BTreeMap::new();
    for zone in &settings.zones {
        needed.insert((zone.as_str(), !settings.private), 0);
    }
    for machine in &demand.machines {
        let zone = machine.spec.zone.as_deref().unwrap_or_default();
        needed.entry((zone, !settings.private)).or_default();
        *needed.entry((zone, machine.options.is_public)).or_default() += i32::from(!machine.is_replacement);
    }

    for ((zone, is_public), machines) in needed {
        let subnet = aws.existing_subnet(zone, is_public).await?;
        let id = subnet.subnet_id().unwrap_or_default();
        let free = subnet.available_ip_address_count().unwrap_or_default();
        aws.site.check_subnet(id, subnet.cidr_block().unwrap_or_default())?;
        if machines > free {
            return Err(Failure::invalid(format!(
                "the plan needs {machines} addresses in the subnet {id}, but {free} are free"
            ))
            .with_hint("list a larger subnet in `network`"));
        }

        let table = tables.iter().find(|table| is_associated(table, id)).or(main);
        let has_gateway = table.and_then(default_route).is_some_and(|(target, _)| target.starts_with("igw-"));
        if is_public && !has_gateway {
            return Err(Failure::invalid(format!(
                "the subnet {id} has no default route to an internet gateway"
            ))
            .with_hint("list a public subnet in `network.publicSubnets`, or set `private: true`"));
        }
        if !is_public && has_gateway {
            return Err(Failure::invalid(format!(
                "the subnet {id} gives no outbound access to machines without a public address"
            ))
            .with_hint("list a subnet whose default route leads to a NAT gateway in `network.subnets`"));
        }
    }
    Ok(())
}

/// Checks that the quota allows the Elastic IPs of new masters and of the NAT gateways of a new network.
async fn check_elastic_ip_quota(aws: &Aws, demand: &Demand<'_>) -> Result<(), Failure> {
    let needs_nat = demand.machines.iter().any(|machine| !machine.options.is_public);
    let is_new = !demand.missing(ResourceKind::Network).is_empty();
    let gateways = if needs_nat && is_new { aws.nat_gateway_count(demand.zone_count()) } else { 0 };
    let needed = gateways + demand.missing(ResourceKind::Address).len();
    if needed == 0 {
        return Ok(());
    }
    let call = aws.ec2.describe_account_attributes().attribute_names("vpc-max-elastic-ips".into());
    let attributes = call.send().await.classify("DescribeAccountAttributes")?;
    let values = attributes.account_attributes().iter().flat_map(AccountAttribute::attribute_values);
    let Some(limit) = values.filter_map(|value| value.attribute_value()?.parse().ok()).min() else {
        return Ok(());
    };
    let addresses = aws.ec2.describe_addresses().send().await.classify("DescribeAddresses")?;
    let used = addresses.addresses().iter().filter(|address| address.service_managed().is_none()).count();
    let quota = Quota { name: "EC2-VPC Elastic IPs".to_owned(), limit, used: used as u64 };
    quota.check(needed as u64, ELASTIC_IP_QUOTA_HINT).map_or(Ok(()), Err)
}
