//! Machines: an instance with its root disk, and its membership in a load balancer's instance group.

use castrum_kit::json::{overlay, parse};
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Builder, Config, Listing, Object, Phase, find};
use castrum_kit::{Cloud as _, user_data};
use castrum_model::names::{ResourceKind, ResourcePath, Role, Timestamp};
use castrum_provider::{CloudInstance, EnsureRequest, Failure, MachineSpec, ObservedMachine, PowerState};
use futures_util::future::try_join_all;
use google_cloud_compute_v1::model as sdk;
use serde_json::{Value, json};

use crate::api::InstanceChange;
use crate::cloud::{Gcp, require_zone};
use crate::errors::optional;
use crate::link;
use crate::model::{
    AccessConfig, AttachedDisk, Gib, Instance, InstanceState, Membership, ReservedAddress, Resource, Zonal,
};
use crate::types::{OWN_PREFIX, Type};

const STARTUP_SCRIPT: &str = include_str!("startup.sh");
/// The names of access configs. The API does not otherwise show whether a public address is static.
const STATIC: &str = "castrum-static";
const EPHEMERAL: &str = "castrum-ephemeral";

pub fn root_gib(spec: &MachineSpec) -> u64 {
    spec.size.disk_gib.max(Gcp::MIN_ROOT_GIB)
}

impl Gcp {
    pub async fn build_machine(
        &self,
        request: &EnsureRequest,
        spec: &MachineSpec,
        builder: &Builder<'_, Self>,
    ) -> Result<(), Failure> {
        let attached = &spec.attached;
        let zone = require_zone(spec.zone.as_deref())?;
        let access = match &attached.address {
            Some(name) => {
                let address = find(self, ResourceKind::Address, name, Type::Address).await?;
                Some(access_request(STATIC, Some(&address.parse::<ReservedAddress>()?.address)))
            }
            None => self.site.options(spec).is_public.then(|| access_request(EPHEMERAL, None)),
        };
        let mut volumes = Vec::new();
        for name in &attached.volumes {
            let disk = find(self, ResourceKind::Volume, name, Type::Disk).await?;
            volumes.push(json!(attach_request(&disk.id, &disk.name)));
        }

        let name = self.site.object_name(&request.path.name);
        let mut instance = json!({ "zone": zone, "tags": { "items": [self.network_tag(spec.role)] } });
        let mut interface = json!({ "accessConfigs": access.as_slice() });
        let mut root = json!({ "boot": true, "diskSizeGb": Gib(root_gib(spec)) });
        if builder.existing(Type::Instance).next().is_none() {
            // Without the firewall, the rules of an existing network would apply to the new machine.
            if let Some(firewall) = &attached.firewall {
                find(self, ResourceKind::Firewall, firewall, Type::Firewall).await?;
            }
            root = self.new_root_disk(&request.path, spec, zone)?;
            let subnet = self.placement(attached.network.as_deref()).await?.subnet;
            interface = overlay(interface, &json!({ "subnetwork": subnet }));
            instance = self.with_launch_fields(instance, request, spec).await?;
        }
        let disks = [vec![root], volumes].concat();
        let instance = overlay(instance, &json!({ "disks": disks, "networkInterfaces": [interface] }));
        let instance = builder.ensure(Type::Instance, &name, instance).await?;
        if let Some(balancer) = &attached.balancer {
            let group = self.group_name(balancer, zone);
            let membership =
                Membership { group: self.link(Type::InstanceGroup, zone, &group), instance: instance.id };
            builder.ensure(Type::Membership, &group, json!(membership)).await?;
        }
        Ok(())
    }

    fn new_root_disk(&self, path: &ResourcePath, spec: &MachineSpec, zone: &str) -> Result<Value, Failure> {
        let image = spec.image.as_ref().ok_or_else(|| Failure::invalid(format!("`{path}` has no image")))?;
        Ok(json!({
            "boot": true,
            "autoDelete": true,
            "initializeParams": {
                "sourceImage": image,
                "diskSizeGb": Gib(root_gib(spec)),
                "diskType": self.disk_type_link(zone),
                "labels": self.site.labels(path, &self.site.object_name(&path.name)),
            },
        }))
    }

    /// Adds the top-level fields that only the creation of an instance needs.
    async fn with_launch_fields(
        &self,
        mut instance: Value,
        request: &EnsureRequest,
        spec: &MachineSpec,
    ) -> Result<Value, Failure> {
        let options = self.site.options(spec);
        if options.spot {
            let scheduling = json!({
                "provisioningModel": "SPOT",
                "instanceTerminationAction": "STOP",
                "automaticRestart": false,
                "onHostMaintenance": "TERMINATE",
            });
            instance = overlay(instance, &json!({ "scheduling": scheduling }));
        }

        if self.settings.secure_boot {
            let shielded =
                json!({ "enableSecureBoot": true, "enableVtpm": true, "enableIntegrityMonitoring": true });
            instance = overlay(instance, &json!({ "shieldedInstanceConfig": shielded }));
        }

        // Unlike `gcloud`, the API attaches no service account by default. The account's roles alone limit its access.
        let account = options.identity.map(
            |email| json!({ "email": email, "scopes": ["https://www.googleapis.com/auth/cloud-platform"] }),
        );
        let metadata = [
            ("user-data", user_data(request)?),
            ("startup-script", STARTUP_SCRIPT),
            // Either would let the project's members log in, past the blueprint's `authorizedKeys`.
            ("block-project-ssh-keys", "TRUE"),
            ("enable-oslogin", "FALSE"),
        ];

        let fields = json!({
            "machineType": self.site.machine_type(self, spec).await?.reference,
            // The guest environment sets the host name from DHCP, which would otherwise give the instance's name.
            "hostname": format!("{}.castrum.internal", spec.node),
            "serviceAccounts": account.as_slice(),
            "metadata": { "items": metadata.map(|(key, value)| json!({ "key": key, "value": value })) },
        });
        Ok(overlay(instance, &fields))
    }

    /// Applies the differences in the fields of [`Instance::config`]. Network tags and disks that others added are kept.
    pub async fn update_instance(&self, existing: &Object<Type>, desired: &Instance) -> Result<(), Failure> {
        let api = self.api().await?;
        let actual: Instance = existing.parse()?;
        if actual.zone.name() != desired.zone.name() {
            return Ok(());
        }

        let mut changes = Vec::new();
        if !actual.own_tags().eq(desired.own_tags()) {
            let others = actual.tags.items.iter().filter(|tag| !tag.starts_with(OWN_PREFIX));
            let tags: Vec<_> = others.chain(desired.own_tags()).collect();
            let tags = json!({ "items": tags, "fingerprint": actual.tags.fingerprint });
            changes.push(InstanceChange::SetTags(parse(&tags)?));
        }
        for disk in actual.volumes().filter(|disk| !desired.has_volume(disk)) {
            changes.push(InstanceChange::DetachDisk { device_name: &disk.device_name });
        }
        for disk in desired.volumes().filter(|disk| !actual.has_volume(disk)) {
            changes.push(InstanceChange::AttachDisk(
                attach_request(disk.source.as_str(), &disk.device_name).into(),
            ));
        }
        if actual.public_address() != desired.public_address() {
            if let Some(AccessConfig { name, .. }) = actual.access_config() {
                changes.push(InstanceChange::DeleteAccessConfig { name });
            }
            if let Some(AccessConfig { name, address }) = desired.access_config() {
                changes
                    .push(InstanceChange::AddAccessConfig(access_request(name, address.as_deref()).into()));
            }
        }
        for change in changes {
            api.change_instance(&existing.id, change).await?;
        }

        if let Some(root) = actual.disks.first()
            && let Some(size) = desired.root_size()
            && Some(size) > root.disk_size_gb
        {
            api.resize_disk(root.source.as_str(), size.0).await?;
        }
        Ok(())
    }

    /// Adds the user's tags to the root disk, if the instance lacks any of them.
    pub async fn tag_root_disk(&self, instance: &Object<Type>) -> Result<(), Failure> {
        let tags = &self.site.settings.tags;
        if tags.iter().all(|(key, value)| instance.labels.get(key) == Some(value)) {
            return Ok(());
        }
        let api = self.api().await?;
        let Instance { disks, .. } = instance.parse()?;
        let Some(root) = disks.first() else { return Ok(()) };
        let disk = api.get(Type::Disk, root.source.as_str()).await?;
        let mut labels = parse::<Resource>(&disk)?.labels;
        labels.extend(tags.clone());
        Ok(api.set_labels(Type::Disk, &disk, &labels).await?)
    }

    /// The memberships of the site's instances in the site's groups. Needs one call per load balancer and zone.
    pub async fn memberships(&self, only: Option<&ResourcePath>) -> Listing<Type> {
        let private_agent = self.network_tag(Role::Agent);
        let mut instances = Vec::new();
        let mut zones = Vec::new();
        for object in self.list_site(Type::Instance, only).await? {
            let Instance { zone, tags, .. } = object.parse()?;
            if !tags.items.contains(&private_agent) {
                instances.push(object);
                zones.push(zone);
            }
        }
        if only.is_some() && instances.is_empty() {
            return Ok(Vec::new());
        }

        let mut groups = Vec::new();
        for group in self.list_site(Type::InstanceGroup, None).await? {
            let is_owned = self.site.owner(&group.name, &group.labels).is_some();
            if is_owned && (only.is_none() || zones.contains(&group.parse::<Zonal>()?.zone)) {
                groups.push(group);
            }
        }

        let api = self.api().await?;
        let mut memberships = Vec::new();
        let listings =
            try_join_all(groups.iter().map(|group| async { optional(api.members(&group.id).await) })).await?;
        for (group, members) in groups.iter().zip(listings) {
            for instance in
                instances.iter().filter(|one| members.iter().flatten().any(|member| *member == one.id))
            {
                if let Some(path) = self.site.owner(&instance.name, &instance.labels) {
                    let body = Membership { group: group.id.clone(), instance: instance.id.clone() };
                    memberships.push(membership(&body, self.site.labels(&path, &group.name)));
                }
            }
        }
        Ok(memberships)
    }

    pub async fn join_group(&self, Membership { group, instance }: &Membership) -> Result<(), Failure> {
        let api = self.api().await?;
        let found = optional(api.get(Type::InstanceGroup, group).await)?
            .map(|body| Type::InstanceGroup.object(&self.site, body))
            .transpose()?;
        if found.is_none_or(|found| self.site.owner(&found.name, &found.labels).is_none()) {
            return Err(Failure::not_ready(format!(
                "waiting for the load balancer's instance group `{}`",
                link::name(group)
            )));
        }
        Ok(api.add_member(group, instance).await?)
    }
}

fn attach_request(source: &str, device_name: &str) -> sdk::AttachedDisk {
    sdk::AttachedDisk::new().set_source(source).set_device_name(device_name).set_auto_delete(false)
}

fn access_request(name: &str, address: Option<&str>) -> sdk::AccessConfig {
    sdk::AccessConfig::new()
        .set_name(name)
        .set_or_clear_nat_ip(address)
        .set_type(sdk::access_config::Type::OneToOneNat)
        .set_network_tier(sdk::access_config::NetworkTier::Premium)
}

pub fn membership(body: &Membership, labels: Labels) -> Object<Type> {
    let id = format!("{} in {}", body.instance, body.group);
    let name = link::name(&body.group).to_owned();
    Object { object_type: Type::Membership, id, name, labels, phase: Phase::Ready, body: json!(body) }
}

impl Instance {
    /// The managed fields.
    pub fn config(&self) -> Config {
        Config::from([
            ("zone", self.zone.name().into()),
            ("network tag", self.own_tags().cloned().collect()),
            ("root disk size in GiB", json!(self.root_size())),
            ("list of volumes", self.volumes().map(|disk| disk.source.as_str()).collect()),
            ("public address", json!(self.public_address())),
        ])
    }

    pub fn own_tags(&self) -> impl Iterator<Item = &String> {
        self.tags.items.iter().filter(|tag| tag.starts_with(OWN_PREFIX))
    }

    fn root_size(&self) -> Option<Gib> {
        let root = self.disks.first()?;
        root.disk_size_gb.or_else(|| root.initialize_params.as_ref()?.disk_size_gb)
    }

    /// The attached disks that are volumes of Castrum's, and not, for example, of a storage driver.
    fn volumes(&self) -> impl Iterator<Item = &AttachedDisk> {
        self.disks.iter().skip(1).filter(|disk| disk.source.name().starts_with(OWN_PREFIX))
    }

    fn has_volume(&self, disk: &AttachedDisk) -> bool {
        self.volumes().any(|volume| volume.source == disk.source)
    }

    fn access_config(&self) -> Option<&AccessConfig> {
        self.network_interfaces.first()?.access_configs.first()
    }

    /// A static address, or the name of any other access config, whose address changes at each start.
    fn public_address(&self) -> Option<&str> {
        let AccessConfig { name, address } = self.access_config()?;
        Some(if name == STATIC { address.as_deref().unwrap_or_default() } else { name })
    }
}

pub fn describe(object: &Object<Type>) -> Result<ObservedMachine, Failure> {
    let instance: Instance = object.parse()?;
    let state: InstanceState = object.parse()?;

    Ok(ObservedMachine {
        address: instance.network_interfaces.first().and_then(|interface| interface.address),
        public_address: instance.access_config().and_then(|config| config.address.as_ref()?.parse().ok()),
        power: match state.status.as_str() {
            "RUNNING" => PowerState::On,
            "STOPPED" | "TERMINATED" => PowerState::Off,
            "SUSPENDED" => PowerState::Paused,
            _ => PowerState::Unknown,
        },
        created_at: Timestamp(state.creation_timestamp.as_millisecond().try_into().unwrap_or_default()),
        incarnation: state.id,
        instance: Some(CloudInstance {
            provider_id: format!(
                "gce://{}/{}/{}",
                link::project(&object.id),
                instance.zone.name(),
                object.name
            ),
            node_name: Some(object.name.clone()),
            zone: None,
        }),
    })
}
