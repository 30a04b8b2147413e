//! The parts of each resource that clouds charge for.

use castrum_provider::{Failure, ResourceSpec};

use crate::cloud::Cloud;

const ADDRESS: &str = "public IPv4 address";

fn disk(size_gib: u64) -> String {
    format!("disk of {size_gib} GiB")
}

/// Describes each billed item of a new resource. Fails if the cloud offers no type for a machine.
pub(crate) async fn items<C: Cloud>(cloud: &C, spec: &ResourceSpec) -> Result<Vec<String>, Failure> {
    let site = cloud.site();
    Ok(match spec {
        ResourceSpec::Machine(machine) => {
            let options = site.options(machine);
            let kind = if options.spot { "spot machine" } else { "machine" };
            let machine_type = site.machine_type(cloud, machine).await?.name;
            let mut items = vec![
                format!("{kind} of type {machine_type}"),
                disk(machine.size.disk_gib.max(C::MIN_ROOT_GIB)),
            ];
            if options.is_public && machine.attached.address.is_none() {
                items.push(ADDRESS.to_owned());
            }
            items
        }
        ResourceSpec::Volume(volume) => vec![disk(volume.size_gib)],
        ResourceSpec::Address => vec![ADDRESS.to_owned()],
        ResourceSpec::LoadBalancer(_) if site.settings.private => vec!["internal load balancer".to_owned()],
        ResourceSpec::LoadBalancer(_) => vec!["load balancer with its public addresses".to_owned()],
        ResourceSpec::Network(network) if network.egress || site.settings.private => {
            vec![
                "NAT gateway with its public address".to_owned();
                cloud.nat_gateway_count(network.zones.len())
            ]
        }
        ResourceSpec::Network(_) | ResourceSpec::Firewall(_) | ResourceSpec::Image(_) => Vec::new(),
    })
}
