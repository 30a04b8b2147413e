//! Reads and writes single objects.
//!
//! A PUT creates an object or replaces all of it. `create` therefore checks that the name is free, and `update` changes a
//! fresh copy and sends it back with its entity tag.

use std::collections::BTreeMap;

use async_trait::async_trait;
use azure_core::time::parse_rfc3339;
use castrum_kit::failure::name_conflict;
use castrum_kit::json::parse;
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Builder, DesiredObject, Listing, Object, ObjectApi, Phase, parse_first};
use castrum_model::names::{ResourceKind, ResourcePath, Role, Timestamp};
use castrum_provider::{
    CloudInstance, EnsureRequest, Failure, FailureClass, ObservedMachine, ObservedResource, PowerState,
};
use futures_util::future::{try_join, try_join_all};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::Azure;
use crate::arm::{COMPUTE_API, NETWORK_API, classify};
use crate::json::merge;
use crate::model::{
    Body, Disk, ErrorDetail, Interface, IpConfiguration, LoadBalancer, Machine, MachineState, MachineStatus,
    Network, NetworkObject, PublicIp, Reference, ResolvedInterface, Resource, SecurityGroup, State, named,
};
use crate::types::{CHILD, Type, is_controller_rule, is_own_pool, own_ip, properties, volume_id};

impl Azure {
    /// The name of most objects of a resource. Names are unique per type.
    pub(crate) fn name(&self, path: &ResourcePath) -> String {
        match path.kind {
            ResourceKind::Machine => self.site.object_name(&path.name),
            kind => self.site.object_name(&format!("{}-{kind}", path.name)),
        }
    }

    pub(crate) fn role_group_name(&self, firewall: &ResourcePath, role: Role) -> String {
        self.site.object_name(&format!("{}-{}", firewall.name, role.as_str()))
    }

    pub(crate) fn os_disk_name(&self, machine: &ResourcePath) -> String {
        self.site.object_name(&format!("{}-os", machine.name))
    }

    /// The cloud controller manager writes the subscription and the resource group of a provider ID in lower case.
    fn cloud_instance(&self, machine: &ResourcePath, zone: Option<&String>) -> CloudInstance {
        let name = self.name(machine);
        let subscription = self.subscription_id().to_lowercase();
        let group = self.settings.resource_group.to_lowercase();
        let machines = Type::Machine.resource_type();
        CloudInstance {
            provider_id: format!("azure://{subscription}/resourceGroups/{group}/providers/{machines}/{name}"),
            node_name: Some(name),
            zone: zone.map(|zone| format!("{}-{zone}", self.settings.region)),
        }
    }

    fn names(&self, object_type: Type, path: &ResourcePath) -> Vec<String> {
        match (object_type, path.kind) {
            (Type::RoleGroup, _) => Role::ALL.map(|role| self.role_group_name(path, role)).into(),
            (Type::Disk, ResourceKind::Machine) => vec![self.os_disk_name(path)],
            _ => vec![self.name(path)],
        }
    }

    fn object(&self, object_type: Type, body: Value) -> Result<Object<Type>, Failure> {
        let Resource { name, tags, properties, .. } = parse(&body)?;
        // The case of the ID in a response depends on the call.
        let id = self.id(object_type, &name);
        Ok(Object { object_type, id, name, labels: tags, phase: phase(&properties), body })
    }

    async fn get(&self, object_type: Type, name: &str) -> Result<Option<Object<Type>>, Failure> {
        let query = if object_type == Type::Machine { "?$expand=instanceView" } else { "" };
        let path = format!("{}{query}", self.id(object_type, name));
        let body = self.arm.get(&path, object_type.api_version()).await?;
        body.map(|body| self.object(object_type, body)).transpose()
    }

    async fn get_existing(&self, object_type: Type, name: &str) -> Result<Object<Type>, Failure> {
        let missing = || Failure::not_ready(format!("the {object_type} `{name}` does not exist"));
        self.get(object_type, name).await?.ok_or_else(missing)
    }

    /// All objects of one type in the resource group, of any owner.
    pub(crate) async fn list_group(&self, object_type: Type) -> Listing<Type> {
        let bodies = self.arm.list(&self.collection_path(object_type), object_type.api_version()).await?;
        bodies.into_iter().map(|body| self.object(object_type, body)).collect()
    }

    /// Only the listing of a whole subscription has power states, and that listing omits most other fields.
    async fn list_machines(&self) -> Listing<Type> {
        let path =
            format!("{}/providers/{}?statusOnly=true", self.subscription_id(), Type::Machine.resource_type());
        let (mut machines, statuses) =
            try_join(self.list_group(Type::Machine), self.arm.list::<MachineStatus>(&path, COMPUTE_API))
                .await?;
        let statuses: BTreeMap<_, _> =
            statuses.iter().map(|status| (status.id.to_lowercase(), status)).collect();
        for machine in &mut machines {
            if let Some(status) = statuses.get(&machine.id.to_lowercase()) {
                merge(&mut machine.body, &json!({ "properties": status.properties }));
                machine.phase = phase(&machine.parse::<Resource>()?.properties);
            }
        }
        Ok(machines)
    }

    /// A master's public address belongs to another resource, so the machine's own objects do not show it.
    async fn add_public_addresses(
        &self,
        interfaces: &mut [Object<Type>],
        is_single: bool,
    ) -> Result<(), Failure> {
        let mut wanted = Vec::new();
        for interface in interfaces {
            if let Some(address) = interface_ip(&interface.body)?.public_ip {
                wanted.push((address.key(), interface));
            }
        }

        let addresses: Vec<NetworkObject<PublicIp>> = match wanted.first() {
            None => return Ok(()),
            Some((id, _)) if is_single => self.arm.get(id, NETWORK_API).await?.into_iter().collect(),
            Some(_) => self.arm.list(&self.collection_path(Type::PublicIp), NETWORK_API).await?,
        };
        let addresses: BTreeMap<_, _> =
            addresses.iter().map(|address| (address.id.to_lowercase(), address)).collect();

        for (id, interface) in wanted {
            if let Some(address) = addresses.get(&id) {
                let public_address = address.properties.ip_address.clone();
                merge(&mut interface.body, &json!(ResolvedInterface { public_address }));
            }
        }
        Ok(())
    }

    async fn write(&self, method: Method, id: &str, body: Option<&Value>) -> Result<(), Failure> {
        self.arm.call(method, self.arm.url(id, NETWORK_API), &[], body).await.map(drop)
    }

    /// Merges `patch` into a network object. Keeps the fields and child objects that the patch does not name.
    pub(crate) async fn modify(&self, object: &Object<Type>, mut patch: Value) -> Result<(), Failure> {
        let Object { id, name, labels, mut body, .. } =
            self.get_existing(object.object_type, &object.name).await?;
        if self.site.owner(&name, &labels).is_none() {
            return Err(name_conflict(object.object_type, &name));
        }

        if object.object_type == Type::Interface {
            let mut pools = interface_ip(&patch)?.pools;
            pools.extend(interface_ip(&body)?.pools.into_iter().filter(|pool| !is_own_pool(&pool.key())));
            merge(&mut patch, &pools_patch(&pools));
        }
        if object.object_type == Type::SecurityGroup {
            let mut rules = properties::<SecurityGroup<Value>>(&patch)?.security_rules;
            for rule in properties::<SecurityGroup<Value>>(&body)?.security_rules {
                if is_controller_rule(&parse(&rule)?) {
                    rules.push(rule);
                }
            }
            merge(&mut patch, &json!({ "properties": { "securityRules": rules } }));
        }

        let current: NetworkObject = parse(&body)?;
        merge(&mut body, &patch);
        let condition = [("if-match", current.etag.as_str())];
        self.arm.call(Method::PUT, self.arm.url(&id, NETWORK_API), &condition, Some(&body)).await.map(drop)
    }

    /// Azure creates the OS disk with its machine, and the request has no place for the disk's tags.
    async fn adopt_os_disk(
        &self,
        machine: &ResourcePath,
        desired: &DesiredObject<Type>,
    ) -> Result<(), Failure> {
        let mut disk = self.get_existing(Type::Disk, &desired.name).await?;
        let user = disk.parse::<Resource>()?.managed_by.unwrap_or_default();
        if !user.eq_ignore_ascii_case(&self.id(Type::Machine, &self.name(machine))) {
            return Err(name_conflict(Type::Disk, &desired.name));
        }
        disk.labels.extend(desired.labels.clone());
        self.set_labels(&disk, &disk.labels).await
    }

    async fn create_new(&self, desired: &DesiredObject<Type>) -> Result<(), Failure> {
        let object_type = desired.object_type;
        let name = &desired.name;
        match self.get(object_type, name).await? {
            None => {}
            Some(found) if self.site.owner(name, &found.labels).is_some() => {
                return Err(Failure::not_ready(format!(
                    "another call is creating the {object_type} `{name}`"
                )));
            }
            Some(_) => return Err(name_conflict(object_type, name)),
        }
        let mut body = json!({ "location": self.settings.region, "tags": desired.labels });
        merge(&mut body, &desired.body);
        match object_type {
            Type::Machine => self.create_machine(name, body).await,
            Type::Disk => self.create_disk(name, body).await,
            _ => {
                self.make_zone_redundant(object_type, &mut body).await?;
                self.write(Method::PUT, &self.id(object_type, name), Some(&body)).await
            }
        }
    }

    /// Spreads a new public or load balancer address over all zones of the region. Azure cannot change that later.
    async fn make_zone_redundant(&self, object_type: Type, body: &mut Value) -> Result<(), Failure> {
        let patch: fn(&[String]) -> Value = match object_type {
            Type::PublicIp => |zones| json!({ "zones": zones }),
            Type::LoadBalancer if self.site.settings.private => |zones| {
                let frontend = json!({ "name": CHILD, "zones": zones });
                json!({ "properties": { "frontendIPConfigurations": [frontend] } })
            },
            _ => return Ok(()),
        };
        let zones = self.region_zones().await?;
        if !zones.is_empty() {
            merge(body, &patch(&zones));
        }
        Ok(())
    }
}

#[async_trait]
impl ObjectApi for Azure {
    type Type = Type;

    async fn list(&self, object_type: Type, only: Option<&ResourcePath>) -> Listing<Type> {
        let mut objects = match only {
            // A collection cannot be filtered by tag, but the names are known.
            Some(path) => {
                let names = self.names(object_type, path);
                let found = try_join_all(names.iter().map(|name| self.get(object_type, name))).await?;
                found.into_iter().flatten().collect()
            }
            None if object_type == Type::Machine => self.list_machines().await?,
            None => self.list_group(object_type).await?,
        };
        if object_type == Type::Interface {
            self.add_public_addresses(&mut objects, only.is_some()).await?;
        }
        Ok(objects)
    }

    async fn create(&self, desired: &DesiredObject<Type>) -> Result<Object<Type>, Failure> {
        match self.site.owner(&desired.name, &desired.labels) {
            Some(path) if (path.kind, desired.object_type) == (ResourceKind::Machine, Type::Disk) => {
                self.adopt_os_disk(&path, desired).await?;
            }
            _ => self.create_new(desired).await?,
        }
        self.get_existing(desired.object_type, &desired.name).await
    }

    async fn update(
        &self,
        existing: &Object<Type>,
        desired: &DesiredObject<Type>,
    ) -> Result<Object<Type>, Failure> {
        let object_type = existing.object_type;
        let name = &existing.name;
        match object_type {
            Type::Machine => {
                // The patch replaces the whole list, and a CSI driver may have attached a disk since the listing.
                let current = self.get_existing(object_type, name).await?;
                let mut disks = properties::<Machine<Value>>(&desired.body)?.storage_profile.data_disks;
                for disk in properties::<Machine<Value>>(&current.body)?.storage_profile.data_disks {
                    if volume_id(&parse(&disk)?).is_none() {
                        disks.push(disk);
                    }
                }

                let patch = json!({ "properties": { "storageProfile": { "dataDisks": disks } } });
                self.patch_compute(object_type, name, patch).await?;
            }
            Type::Disk => {
                let size = properties::<Disk>(&desired.body)?.size_gib;
                if size > properties::<Disk>(&existing.body)?.size_gib {
                    self.patch_compute(object_type, name, json!({ "properties": { "diskSizeGB": size } }))
                        .await?;
                }
            }
            // Azure could move an empty subnet, but the caller must refuse a changed `cidr` in any case.
            Type::Network if has_other_range(existing, desired)? => {}
            _ => {
                let mut patch = desired.body.clone();
                // The SKU is immutable. Others may have added address ranges for their own subnets.
                merge(&mut patch, &json!({ "sku": null, "properties": { "addressSpace": null } }));
                self.modify(existing, patch).await?;
            }
        }

        self.get_existing(object_type, name).await
    }

    async fn set_labels(&self, object: &Object<Type>, labels: &Labels) -> Result<(), Failure> {
        let patch = json!({ "tags": labels });
        if object.object_type.is_compute() {
            self.patch_compute(object.object_type, &object.name, patch).await
        } else {
            self.write(Method::PATCH, &object.id, Some(&patch)).await
        }
    }

    async fn delete(&self, object: &Object<Type>) -> Result<(), Failure> {
        if object.object_type.is_compute() {
            self.delete_compute(object.object_type, &object.name).await
        } else {
            self.write(Method::DELETE, &object.id, None).await
        }
    }

    async fn build(&self, request: &EnsureRequest, builder: &Builder<'_, Self>) -> Result<(), Failure> {
        crate::layout::build(self, request, builder).await
    }

    async fn prepare_removal(&self, path: &ResourcePath, objects: &[Object<Type>]) -> Result<(), Failure> {
        if let Err(failure) = self.check_dependents(path, objects).await {
            if failure.class == FailureClass::NotOwned {
                self.release_unused_gateway(objects).await?;
            }
            return Err(failure);
        }
        for interface in objects.iter().filter(|object| object.object_type == Type::Interface) {
            if interface_ip(&interface.body)?.pools.iter().any(|pool| is_own_pool(&pool.key())) {
                self.modify(interface, pools_patch(&[])).await?;
            }
        }
        Ok(())
    }

    fn describe(&self, status: &mut ObservedResource, objects: &[Object<Type>]) -> Result<(), Failure> {
        match status.path.kind {
            ResourceKind::Machine => status.machine = machine(self, &status.path, objects)?,
            ResourceKind::Address | ResourceKind::LoadBalancer => {
                let address: Option<Body<PublicIp>> = parse_first(objects, Type::PublicIp)?;
                let balancer: Option<Body<LoadBalancer>> = parse_first(objects, Type::LoadBalancer)?;
                let public = address.and_then(|address| address.properties.ip_address);
                let private =
                    balancer.and_then(|balancer| own_ip(balancer.properties.frontends).private_address);
                status.address = public.or(private.map(|address| address.to_string()));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Castrum's IP configuration in the body of a network interface.
fn interface_ip(body: &Value) -> Result<IpConfiguration, Failure> {
    Ok(own_ip(properties::<Interface>(body)?.ip_configurations))
}

/// The patch that sets the backend pools of a network interface.
fn pools_patch(pools: &[Reference]) -> Value {
    let ip = json!({ "name": CHILD, "properties": { "loadBalancerBackendAddressPools": pools } });
    json!({ "properties": { "ipConfigurations": [ip] } })
}

fn has_other_range(existing: &Object<Type>, desired: &DesiredObject<Type>) -> Result<bool, Failure> {
    let range = |network: Network| named(&network.subnets, CHILD)?.address_prefix.clone();
    let actual = range(properties(&existing.body)?);
    Ok(actual.is_some() && actual != range(properties(&desired.body)?))
}

fn phase(state: &State) -> Phase {
    match state.provisioning_state.as_str() {
        "Succeeded" => Phase::Ready,
        "Failed" | "Canceled" => {
            Phase::Failed(match state.instance_view.status("ProvisioningState/failed/") {
                Some((code, message)) => {
                    let error = ErrorDetail {
                        code: code.to_owned(),
                        message: message.to_owned(),
                        details: Vec::new(),
                    };
                    classify("provisioning", StatusCode::BAD_REQUEST, &error)
                }
                None => Failure::invalid("its last operation failed")
                    .with_hint("see the resource group's activity log for the reason"),
            })
        }
        _ => Phase::Busy,
    }
}

fn machine(
    azure: &Azure,
    path: &ResourcePath,
    objects: &[Object<Type>],
) -> Result<Option<ObservedMachine>, Failure> {
    let Some(Body::<MachineState> { properties: machine, zones }) = parse_first(objects, Type::Machine)?
    else {
        return Ok(None);
    };

    let interface: Option<Body<Interface>> = parse_first(objects, Type::Interface)?;
    let resolved: Option<ResolvedInterface> = parse_first(objects, Type::Interface)?;
    let created = parse_rfc3339(&machine.time_created).ok();
    let created_ms = created.and_then(|time| (time.unix_timestamp_nanos() / 1_000_000).try_into().ok());

    Ok(Some(ObservedMachine {
        address: interface
            .and_then(|interface| own_ip(interface.properties.ip_configurations).private_address),
        public_address: resolved.and_then(|resolved| resolved.public_address?.parse().ok()),
        power: match machine.instance_view.status("PowerState/") {
            Some(("running", _)) => PowerState::On,
            Some(("stopped" | "deallocated", _)) => PowerState::Off,
            _ => PowerState::Unknown,
        },
        created_at: Timestamp(created_ms.unwrap_or_default()),
        incarnation: machine.vm_id,
        instance: Some(azure.cloud_instance(path, zones.first())),
    }))
}
