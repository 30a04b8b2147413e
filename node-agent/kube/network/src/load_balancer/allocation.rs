//! Decides which Service gets which port. Every master runs this controller, and all reach the same result.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use castrum_kube_api::access_rules::load_balancer_refusal;
use castrum_kube_runtime::api::{self, Protocol};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::events::{MAX_WARNINGS, Warnings};
use castrum_kube_runtime::public_agents::{Address, PublicAgents, Settings};
use castrum_kube_runtime::status::describe;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, PortStatus, Service};
use kube::ResourceExt as _;

use super::{CONTROLLER, Port, granted_ports, own_service, published, requested_ports};

const NODE_PORTS: RangeInclusive<u16> = 30000..=32767;

#[derive(clap::Args)]
pub struct Args {
    /// A YAML file with the addresses and ports of the ingress nodes
    settings: PathBuf,
}

#[derive(Default)]
struct Allocation {
    ports: Vec<Port>,
    /// The reason and the note of each event.
    warnings: Vec<(&'static str, String)>,
}

/// A Service keeps the ports that it has. A free port goes to the oldest Service that asks for it.
fn owners(services: &[Arc<Service>]) -> BTreeMap<Port, &Service> {
    let mut oldest_first: Vec<&Service> = services.iter().map(AsRef::as_ref).collect();
    oldest_first.sort_by_key(|service| service.creation_timestamp());

    let mut owners = BTreeMap::new();
    for ports in [granted_ports, requested_ports] {
        for service in &oldest_first {
            for port in ports(service) {
                owners.entry(port).or_insert(*service);
            }
        }
    }
    owners
}

fn allocate(service: &Service, owners: &BTreeMap<Port, &Service>, settings: &Settings) -> Allocation {
    let mut allocation = Allocation::default();
    let mut warn = |reason, note| allocation.warnings.push((reason, note));
    if let Some(note) = load_balancer_refusal(service) {
        warn("RuleRefused", note);
    }

    for port in requested_ports(service) {
        let owner = owners[&port];
        if port.protocol == Protocol::Sctp {
            warn("Unsupported", format!("port {port} is not forwarded: use TCP or UDP"));
        } else if settings.platform_ports.contains(&port.to_string()) || NODE_PORTS.contains(&port.number) {
            let advice = match port.number {
                80 | 443 => "use an Ingress, or set `stack.settings.ingress.enabled` to false",
                _ => "choose another port",
            };
            warn("PortInUse", format!("port {port} belongs to the platform: {advice}"));
        } else if owner.uid() != service.uid() {
            let owner = format!("{}/{}", owner.namespace().unwrap_or_default(), owner.name_any());
            warn("PortInUse", format!("port {port} belongs to the Service {owner}: choose another port"));
        } else {
            allocation.ports.push(port);
            if !settings.open_ports.contains(&port.to_string()) {
                let note = format!(
                    "port {port} is not in the ingress nodes' `openPorts`: add it there, so that firewalls admit its clients"
                );
                warn("PortNotOpen", note);
            }
        }
    }

    let Some(spec) = &service.spec else { return allocation };
    if spec.load_balancer_ip.as_ref().is_some_and(|address| !address.is_empty()) {
        let note = "`loadBalancerIP` has no effect: install the add-on metallb to choose an address";
        warn("Unsupported", note.to_owned());
    }
    allocation
}

/// A Service without any port stays pending.
fn status(ports: &[Port], addresses: &[Address]) -> Vec<LoadBalancerIngress> {
    if ports.is_empty() {
        return Vec::new();
    }
    let port_status = |port: &Port| PortStatus {
        port: port.number.into(),
        protocol: port.protocol.name().to_uppercase(),
        error: None,
    };
    let entries = addresses.iter().map(|Address { ip, hostname }| LoadBalancerIngress {
        ip: ip.clone(),
        ip_mode: ip.is_some().then(|| "Proxy".to_owned()),
        hostname: hostname.clone(),
        ports: Some(ports.iter().map(port_status).collect()),
    });
    entries.collect()
}

/// Another controller, such as `MetalLB`, lists no ports. Two controllers must not overwrite each other's status.
fn has_foreign_address(service: &Service) -> bool {
    published(service).iter().any(|ingress| ingress.ports.is_none())
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let events = Warnings::new(client.clone(), CONTROLLER);
    let controller = Controller::default();
    let public_agents = PublicAgents::watch(&controller, &client);
    let services = controller.watch_all(&client, own_service);

    let reconcile = async || {
        let settings = Settings::read(&args.settings)?;
        let addresses = public_agents.addresses(&settings)?;
        let mut services = services.list()?;
        for service in services.extract_if(.., |service| has_foreign_address(service)) {
            let note = format!(
                "another controller gave this Service its address: set `stack.settings.load-balancer.enabled` to false, or if that \
                 controller is gone, run `kubectl patch -n {} service/{} --subresource=status -p 'status: {{loadBalancer: null}}'`",
                service.namespace().unwrap_or_default(),
                service.name_any()
            );
            events.send(&*service, "OtherController", note).await;
        }
        let owners = owners(&services);

        for service in services.iter().map(AsRef::as_ref) {
            let Allocation { ports, mut warnings } = allocate(service, &owners, &settings);
            if addresses.is_empty() {
                let note = "no node accepts outside traffic: set `ingress: true` on a group, or install the add-on metallb";
                warnings = vec![("NoIngressNode", note.to_owned())];
            }

            // The status also records the ports, which a Service keeps while the only public agent is replaced.
            let ingress = if addresses.is_empty() && !published(service).is_empty() {
                status(&ports, &[Address { ip: None, hostname: None }])
            } else {
                status(&ports, &addresses)
            };
            if ingress != published(service) {
                let mut updated = service.clone();
                updated.status.get_or_insert_default().load_balancer =
                    Some(LoadBalancerStatus { ingress: Some(ingress) });
                if let Err(error) = api::replace_status(&client, &updated).await {
                    warnings.push(("UpdateFailed", describe(&error)));
                }
            }
            for (reason, note) in warnings.into_iter().take(MAX_WARNINGS) {
                events.send(service, reason, note).await;
            }
        }
        Ok(())
    };
    controller.run(reconcile).await
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    fn service(name: &str, year: u32, requested: &str, granted: &str) -> Arc<Service> {
        Arc::new(from_yaml(&format!(
            "metadata: {{name: {name}, uid: {name}, creationTimestamp: '{year}-01-01T00:00:00Z'}}\n\
             spec: {{ports: [{requested}]}}\n\
             status: {{loadBalancer: {{ingress: [{{ports: [{granted}]}}]}}}}"
        )))
    }

    /// The ports and the reasons of the events of each Service.
    fn outcomes(services: &[Arc<Service>]) -> Vec<String> {
        let settings = from_yaml("{addresses: [], openPorts: [53/tcp, 53/udp], platformPorts: [22/tcp]}");
        let outcomes = services.iter().map(|service| {
            let Allocation { ports, warnings } = allocate(service, &owners(services), &settings);
            let reasons = warnings.into_iter().map(|(reason, _)| reason.to_owned());
            ports.iter().map(Port::to_string).chain(reasons).collect::<Vec<_>>().join(" ")
        });
        outcomes.collect()
    }

    #[test]
    fn older_service_gets_a_free_port_but_not_a_granted_one() {
        let both = "{port: 53}, {port: 53, protocol: UDP}";
        let services =
            [service("new", 2022, both, "{port: 53, protocol: TCP}"), service("old", 2021, both, "")];
        assert_eq!(outcomes(&services), ["53/tcp PortInUse", "53/udp PortInUse"]);
    }

    #[test]
    fn platform_ports_are_refused_and_closed_ports_are_reported() {
        let services =
            [service("a", 2021, "{port: 22}, {port: 8080}, {port: 30001}", "{port: 22, protocol: TCP}")];
        assert_eq!(outcomes(&services), ["8080/tcp PortInUse PortNotOpen PortInUse"]);
    }
}
