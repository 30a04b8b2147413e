//! Reads and writes single objects.
//!
//! A PUT creates an object or replaces all of it. `create` therefore checks that the name is free, and `update` changes a
//! fresh copy and sends it back with its entity tag.

use std::collections::BTreeMap;

use async_trait::async_trait;
use azure_core::time::parse_rfc3339;
use castrum_kit::failure::{invalid, name_conflict, not_ready};
use castrum_kit::json::{items, text};
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Builder, DesiredObject, Object, ObjectApi, Phase};
use castrum_model::names::{ResourceKind, ResourcePath, Role, Timestamp};
use castrum_provider::{EnsureRequest, Failure, ObservedMachine, ObservedResource, PowerState};
use futures_util::future::{try_join, try_join_all};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::Azure;
use crate::arm::{COMPUTE_API, NETWORK_API, classify};
use crate::json::{id_of, merge};
use crate::types::{CHILD, Type, child, is_managed};

/// The field of a listed network interface to which Castrum adds the public IP address that the interface refers to.
const PUBLIC_ADDRESS: &str = "publicAddress";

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

    fn names(&self, object_type: Type, path: &ResourcePath) -> Vec<String> {
        match (object_type, path.kind) {
            (Type::RoleGroup, _) => Role::ALL.map(|role| self.role_group_name(path, role)).into(),
            (Type::Disk, ResourceKind::Machine) => vec![self.os_disk_name(path)],
            _ => vec![self.name(path)],
        }
    }

    fn object(&self, object_type: Type, body: Value) -> Object<Type> {
        let name = text(&body["name"]).to_owned();
        let tags = body["tags"].as_object().into_iter().flatten();
        Object {
            object_type,
            // The case of the ID in a response depends on the call.
            id: self.id(object_type, &name),
            name,
            labels: tags.map(|(key, value)| (key.clone(), text(value).to_owned())).collect(),
            phase: phase(&body),
            body,
        }
    }

    async fn get(&self, object_type: Type, name: &str) -> Result<Option<Object<Type>>, Failure> {
        let query = if object_type == Type::Machine { "?$expand=instanceView" } else { "" };
        let path = format!("{}{query}", self.id(object_type, name));
        Ok(self.arm.get(&path, object_type.api_version()).await?.map(|body| self.object(object_type, body)))
    }

    async fn get_existing(&self, object_type: Type, name: &str) -> Result<Object<Type>, Failure> {
        let missing = || not_ready(format!("the {object_type} `{name}` does not exist"));
        self.get(object_type, name).await?.ok_or_else(missing)
    }

    /// All objects of one type in the resource group, of any owner.
    pub(crate) async fn list_group(&self, object_type: Type) -> Result<Vec<Object<Type>>, Failure> {
        let bodies = self.arm.list(&self.collection_path(object_type), object_type.api_version()).await?;
        Ok(bodies.into_iter().map(|body| self.object(object_type, body)).collect())
    }

    /// Only the listing of a whole subscription has power states, and that listing omits most other fields.
    async fn list_machines(&self) -> Result<Vec<Object<Type>>, Failure> {
        let path =
            format!("{}/providers/{}?statusOnly=true", self.subscription_id(), Type::Machine.resource_type());
        let (mut machines, statuses) =
            try_join(self.list_group(Type::Machine), self.arm.list(&path, COMPUTE_API)).await?;
        let statuses: BTreeMap<_, _> = statuses.iter().map(|status| (id_of(status), status)).collect();
        for Object { body, phase: machine_phase, .. } in &mut machines {
            if let Some(status) = statuses.get(&id_of(body)) {
                body["properties"]["instanceView"] = status["properties"]["instanceView"].clone();
                *machine_phase = phase(body);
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
        let wanted =
            |interface: &Object<Type>| id_of(&child(&interface.body, "ipConfigurations")["publicIPAddress"]);
        let addresses: Vec<_> = match interfaces.iter().map(wanted).find(|id| !id.is_empty()) {
            None => return Ok(()),
            Some(id) if is_single => self.arm.get(&id, NETWORK_API).await?.into_iter().collect(),
            Some(_) => self.arm.list(&self.collection_path(Type::PublicIp), NETWORK_API).await?,
        };
        let addresses: BTreeMap<_, _> = addresses.iter().map(|address| (id_of(address), address)).collect();
        for interface in interfaces {
            if let Some(address) = addresses.get(&wanted(interface)) {
                interface.body[PUBLIC_ADDRESS] = address["properties"]["ipAddress"].clone();
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        method: Method,
        object: &Object<Type>,
        body: Option<&Value>,
    ) -> Result<(), Failure> {
        self.arm.call(method, self.arm.url(&object.id, NETWORK_API), &[], body).await.map(drop)
    }

    /// Merges `patch` into a network object. Keeps the fields and child objects that the patch does not name.
    pub(crate) async fn modify(&self, object: &Object<Type>, mut patch: Value) -> Result<(), Failure> {
        let Object { id, name, labels, mut body, .. } =
            self.get_existing(object.object_type, &object.name).await?;
        if self.site.owner(&name, &labels).is_none() {
            return Err(name_conflict(object.object_type, &name));
        }
        let pools = "/properties/ipConfigurations/0/properties/loadBalancerBackendAddressPools";
        if let Some(Value::Array(desired)) = patch.pointer_mut(pools) {
            let actual = items(&child(&body, "ipConfigurations")["loadBalancerBackendAddressPools"]).iter();
            desired.extend(actual.filter(|pool| !is_managed(&id_of(pool))).cloned());
        }
        merge(&mut body, &patch);
        let condition = [("if-match", text(&body["etag"]))];
        self.arm.call(Method::PUT, self.arm.url(&id, NETWORK_API), &condition, Some(&body)).await.map(drop)
    }

    /// Azure creates the OS disk with its machine, and the request has no place for the disk's tags.
    async fn adopt_os_disk(
        &self,
        machine: &ResourcePath,
        desired: &DesiredObject<Type>,
    ) -> Result<(), Failure> {
        let mut disk = self.get_existing(Type::Disk, &desired.name).await?;
        if !text(&disk.body["managedBy"]).eq_ignore_ascii_case(&self.id(Type::Machine, &self.name(machine))) {
            return Err(name_conflict(Type::Disk, &desired.name));
        }
        disk.labels.extend(desired.labels.clone());
        self.set_labels(&disk, &disk.labels).await
    }

    async fn create_new(&self, desired: &DesiredObject<Type>) -> Result<(), Failure> {
        let (object_type, name) = (desired.object_type, &desired.name);
        match self.get(object_type, name).await? {
            None => {}
            Some(found) if self.site.owner(name, &found.labels).is_some() => {
                return Err(not_ready(format!("another call is creating the {object_type} `{name}`")));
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
                let url = self.arm.url(&self.id(object_type, name), NETWORK_API);
                self.arm.call(Method::PUT, url, &[], Some(&body)).await.map(drop)
            }
        }
    }

    /// Spreads a new public or load balancer address over all zones of the region. Azure cannot change that later.
    async fn make_zone_redundant(&self, object_type: Type, body: &mut Value) -> Result<(), Failure> {
        let address = match object_type {
            Type::PublicIp => body,
            Type::LoadBalancer if self.site.settings.private => {
                &mut body["properties"]["frontendIPConfigurations"][0]
            }
            _ => return Ok(()),
        };
        let zones = self.region_zones().await?;
        if !zones.is_empty() {
            address["zones"] = json!(zones);
        }
        Ok(())
    }
}

#[async_trait]
impl ObjectApi for Azure {
    type Type = Type;

    async fn list(
        &self,
        object_type: Type,
        only: Option<&ResourcePath>,
    ) -> Result<Vec<Object<Type>>, Failure> {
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
        let (object_type, name) = (existing.object_type, &existing.name);
        let (actual, wanted) = (&existing.body["properties"], &desired.body["properties"]);
        match object_type {
            Type::Machine => {
                let attached = items(&actual["storageProfile"]["dataDisks"]).iter();
                let foreign = attached.filter(|disk| !is_managed(&id_of(&disk["managedDisk"])));
                let disks: Vec<_> =
                    items(&wanted["storageProfile"]["dataDisks"]).iter().chain(foreign).collect();
                let patch = json!({ "properties": { "storageProfile": { "dataDisks": disks } } });
                self.patch_compute(object_type, name, patch).await?;
            }
            Type::Disk if wanted["diskSizeGB"].as_u64() > actual["diskSizeGB"].as_u64() => {
                let patch = json!({ "properties": { "diskSizeGB": wanted["diskSizeGB"] } });
                self.patch_compute(object_type, name, patch).await?;
            }
            Type::Disk => {}
            // Azure could move an empty subnet, but the caller must refuse a changed `cidr` in any case.
            Type::Network if has_other_range(existing, desired) => {}
            _ => {
                let mut patch = json!({ "properties": wanted });
                // Others may have added address ranges for their own subnets.
                patch["properties"].as_object_mut().and_then(|properties| properties.remove("addressSpace"));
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
            self.write(Method::PATCH, object, Some(&patch)).await
        }
    }

    async fn delete(&self, object: &Object<Type>) -> Result<(), Failure> {
        if object.object_type.is_compute() {
            self.delete_compute(object.object_type, &object.name).await
        } else {
            self.write(Method::DELETE, object, None).await
        }
    }

    async fn build(&self, request: &EnsureRequest, builder: &Builder<'_, Self>) -> Result<(), Failure> {
        crate::layout::build(self, request, builder).await
    }

    async fn prepare_removal(&self, path: &ResourcePath, objects: &[Object<Type>]) -> Result<(), Failure> {
        self.check_dependents(path, objects).await?;
        for interface in objects.iter().filter(|object| object.object_type == Type::Interface) {
            let pools = &child(&interface.body, "ipConfigurations")["loadBalancerBackendAddressPools"];
            if items(pools).iter().any(|pool| is_managed(&id_of(pool))) {
                let drained =
                    json!({ "name": CHILD, "properties": { "loadBalancerBackendAddressPools": [] } });
                self.modify(interface, json!({ "properties": { "ipConfigurations": [drained] } })).await?;
            }
        }
        Ok(())
    }

    fn describe(&self, status: &mut ObservedResource, objects: &[Object<Type>]) -> Result<(), Failure> {
        let body = |object_type| {
            objects
                .iter()
                .find(|object| object.object_type == object_type)
                .map_or(&Value::Null, |object| &object.body)
        };
        match status.path.kind {
            ResourceKind::Machine => {
                status.machine = Some(machine(body(Type::Machine), body(Type::Interface)));
            }
            ResourceKind::Address | ResourceKind::LoadBalancer => {
                let public = body(Type::PublicIp)["properties"]["ipAddress"].as_str();
                let private =
                    child(body(Type::LoadBalancer), "frontendIPConfigurations")["privateIPAddress"].as_str();
                status.address = public.or(private).map(str::to_owned);
            }
            _ => {}
        }
        Ok(())
    }
}

fn has_other_range(existing: &Object<Type>, desired: &DesiredObject<Type>) -> bool {
    let [actual, wanted] =
        [&existing.body, &desired.body].map(|body| &child(body, "subnets")["addressPrefix"]);
    !actual.is_null() && actual != wanted
}

/// The rest of the first instance view status code that begins with `prefix`, with the status.
fn instance_status<'a>(machine: &'a Value, prefix: &str) -> Option<(&'a str, &'a Value)> {
    let mut statuses = items(&machine["properties"]["instanceView"]["statuses"]).iter();
    statuses.find_map(|status| Some((text(&status["code"]).strip_prefix(prefix)?, status)))
}

fn phase(body: &Value) -> Phase {
    match text(&body["properties"]["provisioningState"]) {
        "Succeeded" => Phase::Ready,
        "Failed" | "Canceled" => Phase::Failed(match instance_status(body, "ProvisioningState/failed/") {
            Some((code, status)) => {
                let error = json!({ "code": code, "message": status["message"] });
                classify("provisioning", StatusCode::BAD_REQUEST, &error)
            }
            None => invalid("its last operation failed".to_owned())
                .with_hint("see the resource group's activity log for the reason"),
        }),
        _ => Phase::Busy,
    }
}

fn machine(machine: &Value, interface: &Value) -> ObservedMachine {
    let created = parse_rfc3339(text(&machine["properties"]["timeCreated"])).ok();
    let created_ms = created.and_then(|time| (time.unix_timestamp_nanos() / 1_000_000).try_into().ok());
    ObservedMachine {
        address: text(&child(interface, "ipConfigurations")["privateIPAddress"]).parse().ok(),
        public_address: text(&interface[PUBLIC_ADDRESS]).parse().ok(),
        power: match instance_status(machine, "PowerState/") {
            Some(("running", _)) => PowerState::On,
            Some(("stopped" | "deallocated", _)) => PowerState::Off,
            _ => PowerState::Unknown,
        },
        created_at: Timestamp(created_ms.unwrap_or_default()),
        incarnation: text(&machine["properties"]["vmId"]).to_owned(),
    }
}
