//! The Azure objects that make up each resource.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castrum_kit::objects::{Builder, ObjectApi, find};
use castrum_kit::{Cloud as _, cidr, health, user_data};
use castrum_model::names::{ResourceKind, ResourcePath, Role};
use castrum_model::network::{Port, Protocol};
use castrum_provider::{
    EnsureRequest, Failure, FirewallSpec, HealthCheck, HttpCheck, LoadBalancerSpec, MachineSpec, NetworkSpec,
    ResourceSpec, TrafficSource, VolumeSpec,
};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use crate::Azure;
use crate::catalog::Image;
use crate::json::{merge, reference};
use crate::model::Resource;
use crate::types::{CHILD, Type};

const DISK_SKU: &str = "Premium_LRS";
/// Rules are evaluated by priority, from 100 to 4096, and then Azure's default rules. Kubernetes' cloud controller manager
/// uses 500 to 4095.
const FIRST_PRIORITY: usize = 100;
const LAST_PRIORITY: usize = 4096;

/// Azure requires an administrator with a password or an SSH key. The 32 bytes of this Ed25519 key are an English sentence
/// and were not derived from a private key, so nobody can log in with it.
const UNUSABLE_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIENhc3RydW06IHRoaXMgaGFzIG5vIHByaXZhdGUga2V5";
const ADMINISTRATOR: &str = "azureuser";

pub async fn build(
    azure: &Azure,
    request: &EnsureRequest,
    builder: &Builder<'_, Azure>,
) -> Result<(), Failure> {
    let layout = Layout { azure, builder, path: &request.path, name: azure.name(&request.path) };
    match &request.spec {
        ResourceSpec::Network(spec) => layout.network(spec).await,
        ResourceSpec::Address => layout.public_ip().await.map(drop),
        ResourceSpec::Firewall(spec) => layout.firewall(spec).await,
        ResourceSpec::Volume(spec) => layout.volume(spec).await,
        ResourceSpec::LoadBalancer(spec) => layout.load_balancer(spec).await,
        ResourceSpec::Machine(spec) => layout.machine(request, spec).await,
        ResourceSpec::Image(_) => Err(Failure::invalid("provider `azure` does not create images")),
    }
}

/// Builds one resource. In request bodies, null stands for a field that must be absent.
struct Layout<'a> {
    azure: &'a Azure,
    builder: &'a Builder<'a, Azure>,
    path: &'a ResourcePath,
    name: String,
}

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "Tcp",
        Protocol::Udp => "Udp",
    }
}

fn probe_name(check: &HealthCheck) -> String {
    format!("{}-{}", health::protocol(check).to_lowercase(), health::name(check))
}

fn probe(check: &HealthCheck) -> Value {
    let protocol = match check.http {
        None => "Tcp",
        Some(HttpCheck { tls: false, .. }) => "Http",
        Some(HttpCheck { tls: true, .. }) => "Https",
    };
    let mut properties = json!({
        "protocol": protocol,
        "port": check.port,
        "intervalInSeconds": HealthCheck::INTERVAL_SECONDS,
        "probeThreshold": HealthCheck::THRESHOLD,
    });
    merge(&mut properties, &json!({ "requestPath": health::path(check) }));
    json!({ "name": probe_name(check), "properties": properties })
}

impl Layout<'_> {
    /// Ensures the object that has the resource's name, and returns a reference to it.
    async fn ensure(&self, object_type: Type, body: Value) -> Result<Value, Failure> {
        Ok(reference(&self.builder.ensure(object_type, &self.name, body).await?.id))
    }

    /// Ensures an object with the `Standard` SKU.
    async fn ensure_standard(&self, object_type: Type, properties: Value) -> Result<Value, Failure> {
        self.ensure(object_type, json!({ "sku": { "name": "Standard" }, "properties": properties })).await
    }

    fn spec_lacks(&self, field: &str) -> Failure {
        Failure::invalid(format!("the spec of `{}` names no {field}", self.path))
    }

    /// The ID of an object of another resource.
    async fn dependency(&self, kind: ResourceKind, name: &str, object_type: Type) -> Result<String, Failure> {
        Ok(find(self.azure, kind, name, object_type).await?.id)
    }

    async fn subnet(&self, network: Option<&str>) -> Result<Value, Failure> {
        let (network, subnet) = match (&self.azure.site.settings.network, network) {
            (Some(existing), _) => (existing.id.clone(), existing.subnets.first().map_or("", String::as_str)),
            (None, Some(name)) => (self.dependency(ResourceKind::Network, name, Type::Network).await?, CHILD),
            (None, None) => return Err(self.spec_lacks("network")),
        };
        Ok(reference(&format!("{network}/subnets/{subnet}")))
    }

    async fn public_ip(&self) -> Result<Value, Failure> {
        self.ensure_standard(Type::PublicIp, json!({ "publicIPAllocationMethod": "Static" })).await
    }

    /// A subnet spans all zones. It takes the first half of the range, which leaves room for a VPN gateway or a bastion.
    async fn network(&self, spec: &NetworkSpec) -> Result<(), Failure> {
        let site = &self.azure.site;
        let range = cidr::of_network(&site.cluster, spec);
        let half =
            range.split_once('/').and_then(|(start, length)| Some((start, length.parse::<u8>().ok()? + 1)));
        let (start, length) =
            half.ok_or_else(|| Failure::invalid(format!("`{range}` is not an address range")))?;
        let mut gateway = Value::Null;
        if spec.egress || site.settings.private {
            let properties = json!({ "publicIpAddresses": [self.public_ip().await?] });
            gateway = self.ensure_standard(Type::NatGateway, properties).await?;
        }
        let subnet = json!({
            "addressPrefix": format!("{start}/{length}"),
            "natGateway": gateway,
            "defaultOutboundAccess": false,
        });
        let properties = json!({
            "addressSpace": { "addressPrefixes": [range] },
            "subnets": [{ "name": CHILD, "properties": subnet }],
        });
        self.ensure(Type::Network, json!({ "properties": properties })).await.map(drop)
    }

    async fn firewall(&self, spec: &FirewallSpec) -> Result<(), Failure> {
        let names = Role::ALL.map(|role| self.azure.role_group_name(self.path, role));
        try_join_all(names.iter().map(|name| self.builder.ensure(Type::RoleGroup, name, json!({})))).await?;
        let mut ports: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for rule in &spec.rules {
            ports.entry((rule.to, &rule.from, rule.ports.protocol)).or_default().push(rule.ports.numbers());
        }
        // The cloud controller manager adds no rule for the probes of Services. It relies on a default rule that
        // `deny-inbound` overrides.
        ports.insert((Role::Agent, &TrafficSource::LoadBalancer, Protocol::Tcp), vec!["1-65535".to_owned()]);

        let mut rules = Vec::new();
        for (priority, ((to, from, protocol), ports)) in (FIRST_PRIORITY..).zip(ports) {
            let mut properties = json!({
                "priority": priority,
                "direction": "Inbound",
                "access": "Allow",
                "protocol": protocol_name(protocol),
                "sourcePortRange": "*",
                "destinationApplicationSecurityGroups": [self.role_group(self.path, to)],
                "destinationPortRanges": ports,
            });
            merge(&mut properties, &self.source(from));
            let name = format!("{}-{}-{priority}", to.as_str(), protocol.as_str());
            rules.push(json!({ "name": name, "properties": properties }));
        }
        // Overrides the default rule AllowVnetInBound, which admits the whole network and all peered networks.
        let deny = json!({
            "priority": LAST_PRIORITY,
            "direction": "Inbound",
            "access": "Deny",
            "protocol": "*",
            "sourceAddressPrefix": "*",
            "sourcePortRange": "*",
            "destinationAddressPrefix": "*",
            "destinationPortRange": "*",
        });
        rules.push(json!({ "name": "deny-inbound", "properties": deny }));
        self.ensure(Type::SecurityGroup, json!({ "properties": { "securityRules": rules } })).await.map(drop)
    }

    fn role_group(&self, firewall: &ResourcePath, role: Role) -> Value {
        reference(&self.azure.id(Type::RoleGroup, &self.azure.role_group_name(firewall, role)))
    }

    fn source(&self, from: &TrafficSource) -> Value {
        let groups = |roles: &[Role]| {
            let groups: Vec<_> = roles.iter().map(|role| self.role_group(self.path, *role)).collect();
            json!({ "sourceApplicationSecurityGroups": groups })
        };
        match from {
            TrafficSource::Nodes => groups(&Role::ALL),
            TrafficSource::Role(role) => groups(&[*role]),
            // This tag matches only health probes. Forwarded packets keep the client's address.
            TrafficSource::LoadBalancer => json!({ "sourceAddressPrefix": "AzureLoadBalancer" }),
            TrafficSource::Anywhere => json!({ "sourceAddressPrefix": "*" }),
            TrafficSource::Cidr(range) => json!({ "sourceAddressPrefix": range }),
            TrafficSource::Admin => {
                // Azure refuses overlapping ranges in one rule.
                let admin = &self.azure.site.settings.admin;
                let widest = admin
                    .iter()
                    .filter(|range| !admin.iter().any(|other| other != *range && other.contains(*range)));
                json!({ "sourceAddressPrefixes": widest.map(ToString::to_string).collect::<Vec<_>>() })
            }
        }
    }

    async fn volume(&self, spec: &VolumeSpec) -> Result<(), Failure> {
        let body = json!({
            "sku": { "name": DISK_SKU },
            "zones": (!spec.zone.is_empty()).then_some([&spec.zone]),
            "properties": { "creationData": { "createOption": "Empty" }, "diskSizeGB": spec.size_gib },
        });
        self.ensure(Type::Disk, body).await.map(drop)
    }

    async fn load_balancer(&self, spec: &LoadBalancerSpec) -> Result<(), Failure> {
        let frontend = if self.azure.site.settings.private {
            json!({ "subnet": self.subnet(spec.network.as_deref()).await? })
        } else {
            json!({ "publicIPAddress": self.public_ip().await? })
        };

        let id = self.azure.id(Type::LoadBalancer, &self.name);
        let rule = |port: &Port| {
            let properties = json!({
                "protocol": protocol_name(port.protocol),
                "frontendPort": port.number,
                "backendPort": port.number,
                "frontendIPConfiguration": reference(&format!("{id}/frontendIPConfigurations/{CHILD}")),
                "backendAddressPool": reference(&format!("{id}/backendAddressPools/{CHILD}")),
                "probe": reference(&format!("{id}/probes/{}", probe_name(&spec.health_check(*port)))),
                "disableOutboundSnat": true,
                // The default of 4 minutes would end quiet watches and `kubectl exec` sessions.
                "idleTimeoutInMinutes": 30,
                "enableTcpReset": port.protocol == Protocol::Tcp,
            });
            json!({ "name": format!("{}-{}", port.protocol.as_str(), port.number), "properties": properties })
        };

        let properties = json!({
            "frontendIPConfigurations": [{ "name": CHILD, "properties": frontend }],
            "backendAddressPools": [{ "name": CHILD }],
            "probes": health::checks(spec).iter().map(probe).collect::<Vec<_>>(),
            "loadBalancingRules": spec.ports.iter().map(rule).collect::<Vec<_>>(),
        });
        self.ensure_standard(Type::LoadBalancer, properties).await.map(drop)
    }

    async fn machine(&self, request: &EnsureRequest, spec: &MachineSpec) -> Result<(), Failure> {
        let mut body = json!({ "zones": spec.zone.as_ref().map(|zone| [zone]) });
        if self.builder.existing(Type::Machine).next().is_none() {
            merge(&mut body, &self.launch_settings(request, spec).await?);
            self.delete_old_os_disk().await?;
        }
        let mut disks = Vec::new();
        // The node finds each volume by its logical unit number.
        for (lun, volume) in spec.attached.volumes.iter().enumerate() {
            let disk = reference(&self.dependency(ResourceKind::Volume, volume, Type::Disk).await?);
            disks.push(json!({ "lun": lun, "createOption": "Attach", "deleteOption": "Detach", "managedDisk": disk }));
        }
        let properties = json!({
            "storageProfile": { "dataDisks": disks },
            "networkProfile": { "networkInterfaces": [self.interface(spec).await?] },
        });
        merge(&mut body, &json!({ "properties": properties }));
        self.ensure(Type::Machine, body).await?;
        let os_disk = json!({ "properties": { "osType": "Linux" } });
        self.builder.ensure(Type::Disk, &self.azure.os_disk_name(self.path), os_disk).await.map(drop)
    }

    /// An OS disk outlives its machine if a user changed its delete option. It then has the name that the new one needs.
    async fn delete_old_os_disk(&self) -> Result<(), Failure> {
        let Some(disk) = self.builder.existing(Type::Disk).next() else { return Ok(()) };
        if disk.parse::<Resource>()?.managed_by.is_none() {
            self.azure.delete(disk).await?;
        }
        Err(Failure::not_ready(format!("waiting for the deletion of the old OS disk `{}`", disk.name)))
    }

    async fn interface(&self, spec: &MachineSpec) -> Result<Value, Failure> {
        let site = &self.azure.site;
        let attached = &spec.attached;
        let firewall = attached.firewall.as_deref().ok_or_else(|| self.spec_lacks("firewall"))?;
        let security_group = self.dependency(ResourceKind::Firewall, firewall, Type::SecurityGroup).await?;
        let subnet = self.subnet(attached.network.as_deref()).await?;

        let mut pools = Vec::new();
        if let Some(name) = &attached.balancer {
            let balancer = self.dependency(ResourceKind::LoadBalancer, name, Type::LoadBalancer).await?;
            pools.push(reference(&format!("{balancer}/backendAddressPools/{CHILD}")));
        }

        let public_ip = match &attached.address {
            Some(name) => reference(&self.dependency(ResourceKind::Address, name, Type::PublicIp).await?),
            None if site.options(spec).is_public => self.public_ip().await?,
            None => Value::Null,
        };

        let ip = json!({
            "subnet": subnet,
            "publicIPAddress": public_ip,
            "applicationSecurityGroups": [self.role_group(&site.path(ResourceKind::Firewall, firewall), spec.role)],
            "loadBalancerBackendAddressPools": pools,
        });
        let properties = json!({
            "networkSecurityGroup": reference(&security_group),
            "ipConfigurations": [{ "name": CHILD, "properties": ip }],
        });
        self.ensure(Type::Interface, json!({ "properties": properties })).await
    }

    /// The fields that only a new machine gets.
    async fn launch_settings(&self, request: &EnsureRequest, spec: &MachineSpec) -> Result<Value, Failure> {
        let site = &self.azure.site;
        let custom_data = BASE64_STANDARD.encode(user_data(request)?);
        let image = spec.image.as_deref().ok_or_else(|| self.spec_lacks("image"))?;
        let key =
            json!({ "path": format!("/home/{ADMINISTRATOR}/.ssh/authorized_keys"), "keyData": UNUSABLE_KEY });

        let mut body = json!({ "properties": {
            "diagnosticsProfile": { "bootDiagnostics": { "enabled": true } },
            "hardwareProfile": { "vmSize": site.machine_type(self.azure, spec).await?.name },
            "storageProfile": {
                "imageReference": Image::parse(image)?.reference(),
                "osDisk": {
                    "name": self.azure.os_disk_name(self.path),
                    "createOption": "FromImage",
                    "deleteOption": "Delete",
                    "caching": "ReadWrite",
                    "diskSizeGB": spec.size.disk_gib.max(Azure::MIN_ROOT_GIB),
                    "managedDisk": { "storageAccountType": DISK_SKU },
                },
            },
            "osProfile": {
                "computerName": spec.node,
                "adminUsername": ADMINISTRATOR,
                // Unlike `userData`, neither the API nor the metadata service returns this field.
                "customData": custom_data,
                "linuxConfiguration": { "disablePasswordAuthentication": true, "ssh": { "publicKeys": [key] } },
            },
        } });

        let options = site.options(spec);
        if options.spot {
            // A price limit of -1 means that the machine is evicted only for capacity.
            let spot = json!({ "priority": "Spot", "evictionPolicy": "Delete", "billingProfile": { "maxPrice": -1 } });
            merge(&mut body, &json!({ "properties": spot }));
        }
        if let Some(identity) = options.identity {
            let identity = json!({ "type": "UserAssigned", "userAssignedIdentities": { identity: {} } });
            merge(&mut body, &json!({ "identity": identity }));
        }
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn administrator_key_is_a_sentence() {
        let key = BASE64_STANDARD.decode(UNUSABLE_KEY.strip_prefix("ssh-ed25519 ").unwrap()).unwrap();
        assert_eq!(&key[key.len() - 32..], b"Castrum: this has no private key");
    }
}
