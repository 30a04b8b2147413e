//! Machines: an instance with its root disk, and its membership in a load balancer's instance group.

use castrum_kit::failure::{invalid, not_ready};
use castrum_kit::json::{items, text};
use castrum_kit::labels::Labels;
use castrum_kit::objects::{self, Builder, Config, Object, Phase};
use castrum_kit::user_data;
use castrum_model::names::{ResourceKind, ResourcePath, Role, Timestamp};
use castrum_provider::{EnsureRequest, Failure, MachineSpec, ObservedMachine, PowerState};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use crate::api::InstanceChange;
use crate::cloud::{Gcp, require_zone};
use crate::errors::optional;
use crate::layout::overlay;
use crate::link;
use crate::types::{OWN_PREFIX, Type, native_labels, number, zone};

const STARTUP_SCRIPT: &str = include_str!("startup.sh");
/// The size of Google's Debian images, and so of the smallest root disk.
const MIN_ROOT_GIB: u64 = 10;
/// The names of access configs. The API does not otherwise show whether a public address is static.
const STATIC: &str = "castrum-static";
const EPHEMERAL: &str = "castrum-ephemeral";

pub fn root_gib(spec: &MachineSpec) -> u64 {
    spec.size.disk_gib.max(MIN_ROOT_GIB)
}

impl Gcp {
    pub async fn build_machine(
        &self,
        request: &EnsureRequest,
        spec: &MachineSpec,
        builder: &Builder<'_, Self>,
    ) -> Result<(), Failure> {
        let (attached, zone) = (&spec.attached, require_zone(spec.zone.as_deref())?);
        let find = async |kind, name: &str, object_type| {
            objects::find(self, &self.site.path(kind, name), object_type).await
        };
        let access = match &attached.address {
            Some(name) => {
                let address = find(ResourceKind::Address, name, Type::Address).await?;
                Some(json!({ "name": STATIC, "natIP": address.body["address"] }))
            }
            None => self.site.options(spec).is_public.then(|| json!({ "name": EPHEMERAL })),
        };
        let access = access
            .map(|access| overlay(access, &json!({ "type": "ONE_TO_ONE_NAT", "networkTier": "PREMIUM" })));
        let mut disks = vec![json!({ "boot": true, "diskSizeGb": root_gib(spec).to_string() })];
        for name in &attached.volumes {
            let disk = find(ResourceKind::Volume, name, Type::Disk).await?;
            disks.push(json!({ "source": disk.id, "deviceName": disk.name, "autoDelete": false }));
        }
        let mut instance = json!({
            "zone": zone,
            "tags": { "items": [self.network_tag(spec.role)] },
            "disks": disks,
            "networkInterfaces": [{ "accessConfigs": access.as_slice() }],
        });
        let name = self.site.object_name(&request.path.name);
        if builder.existing(Type::Instance).next().is_none() {
            // Without the firewall, the rules of an existing network would apply to the new machine.
            if let Some(firewall) = &attached.firewall {
                find(ResourceKind::Firewall, firewall, Type::Firewall).await?;
            }
            instance = self.with_launch_fields(instance, request, spec, &name).await?;
        }
        let instance = builder.ensure(Type::Instance, &name, instance).await?;
        if let Some(balancer) = &attached.balancer {
            let group = self.group_name(balancer, zone);
            let membership =
                json!({ "group": self.link(Type::InstanceGroup, zone, &group), "instance": instance.id });
            builder.ensure(Type::Membership, &group, membership).await?;
        }
        Ok(())
    }

    /// Adds the fields that only the creation of an instance needs.
    async fn with_launch_fields(
        &self,
        mut instance: Value,
        request: &EnsureRequest,
        spec: &MachineSpec,
        name: &str,
    ) -> Result<Value, Failure> {
        let options = self.site.options(spec);
        let image = spec.image.as_ref().ok_or_else(|| invalid(format!("`{}` has no image", request.path)))?;
        instance["networkInterfaces"][0]["subnetwork"] =
            self.placement(spec.attached.network.as_deref()).await?.subnet.into();
        instance["disks"][0] = json!({
            "boot": true,
            "autoDelete": true,
            "initializeParams": {
                "sourceImage": image,
                "diskSizeGb": root_gib(spec).to_string(),
                "diskType": self.disk_type_link(zone(&instance)),
                "labels": self.site.labels(&request.path, name),
            },
        });
        if options.spot {
            instance["scheduling"] = json!({
                "provisioningModel": "SPOT",
                "instanceTerminationAction": "STOP",
                "automaticRestart": false,
                "onHostMaintenance": "TERMINATE",
            });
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

    /// Applies the differences in the fields of [`config`]. Network tags and disks that others added are kept.
    pub async fn update_instance(&self, existing: &Object<Type>, desired: &Value) -> Result<(), Failure> {
        let (api, actual) = (self.api().await?, &existing.body);
        if zone(actual) != zone(desired) {
            return Ok(());
        }
        let mut changes = Vec::new();
        if own_tags(actual) != own_tags(desired) {
            let others =
                items(&actual["tags"]["items"]).iter().filter(|tag| !text(tag).starts_with(OWN_PREFIX));
            let tags: Vec<_> = others.chain(own_tags(desired)).collect();
            changes.push(InstanceChange::SetTags(
                json!({ "items": tags, "fingerprint": actual["tags"]["fingerprint"] }),
            ));
        }
        let lacks = |instance: &Value, disk: &Value| {
            !volumes(instance).any(|other| link::of(&other["source"]) == link::of(&disk["source"]))
        };
        for disk in volumes(actual).filter(|disk| lacks(desired, disk)) {
            changes.push(InstanceChange::DetachDisk { device_name: text(&disk["deviceName"]) });
        }
        changes.extend(volumes(desired).filter(|disk| lacks(actual, disk)).map(InstanceChange::AttachDisk));
        if public_address(actual) != public_address(desired) {
            let delete = |config| InstanceChange::DeleteAccessConfig { name: text(config) };
            changes.extend(access_config(actual).map(|config| &config["name"]).map(delete));
            changes.extend(access_config(desired).map(InstanceChange::AddAccessConfig));
        }
        for change in changes {
            api.change_instance(&existing.id, change).await?;
        }
        let size = number(&root_disk(desired)["diskSizeGb"]);
        if size > number(&root_disk(actual)["diskSizeGb"]) {
            api.resize_disk(link::of(&root_disk(actual)["source"]), size).await?;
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
        let disk = api.get(Type::Disk, link::of(&root_disk(&instance.body)["source"])).await?;
        let mut labels = native_labels(&disk);
        labels.extend(tags.clone());
        Ok(api.set_labels(Type::Disk, &disk, &labels).await?)
    }

    /// The memberships of the site's instances in the site's groups. Needs one call per load balancer and zone.
    pub async fn memberships(&self, only: Option<&ResourcePath>) -> Result<Vec<Object<Type>>, Failure> {
        let mut instances = self.list_site(Type::Instance, only).await?;
        let private_agent = json!(self.network_tag(Role::Agent));
        instances.retain(|instance| !own_tags(&instance.body).contains(&&private_agent));
        if only.is_some() && instances.is_empty() {
            return Ok(Vec::new());
        }
        let mut groups = self.list_site(Type::InstanceGroup, None).await?;
        groups.retain(|group| self.site.owner(&group.name, &group.labels).is_some());
        groups.retain(|group| {
            only.is_none() || instances.iter().any(|one| zone(&one.body) == zone(&group.body))
        });
        let api = self.api().await?;
        let mut memberships = Vec::new();
        let listings =
            try_join_all(groups.iter().map(|group| async { optional(api.members(&group.id).await) })).await?;
        for (group, members) in groups.iter().zip(listings) {
            for instance in
                instances.iter().filter(|one| members.iter().flatten().any(|member| *member == one.id))
            {
                if let Some(path) = self.site.owner(&instance.name, &instance.labels) {
                    let body = json!({ "group": group.id, "instance": instance.id });
                    memberships.push(membership(body, self.site.labels(&path, &group.name)));
                }
            }
        }
        Ok(memberships)
    }

    pub async fn join_group(&self, membership: &Value) -> Result<(), Failure> {
        let (api, group) = (self.api().await?, text(&membership["group"]));
        let found = optional(api.get(Type::InstanceGroup, group).await)?
            .map(|body| Type::InstanceGroup.object(&self.site, body));
        if found.is_none_or(|found| self.site.owner(&found.name, &found.labels).is_none()) {
            return Err(not_ready(format!(
                "waiting for the load balancer's instance group `{}`",
                link::name(group)
            )));
        }
        Ok(api.add_member(group, text(&membership["instance"])).await?)
    }
}

pub fn membership(body: Value, labels: Labels) -> Object<Type> {
    let group = text(&body["group"]);
    let (id, name) = (format!("{} in {group}", text(&body["instance"])), link::name(group).to_owned());
    Object { object_type: Type::Membership, id, name, labels, phase: Phase::Ready, body }
}

/// The managed fields of an instance.
pub fn config(instance: &Value) -> Config {
    let root = root_disk(instance);
    let root_size = root.get("diskSizeGb").unwrap_or(&root["initializeParams"]["diskSizeGb"]);
    [
        ("zone", zone(instance).into()),
        ("network tag", json!(own_tags(instance))),
        ("root disk size in GiB", root_size.clone()),
        ("list of volumes", volumes(instance).map(|disk| disk["source"].clone()).collect()),
        ("public address", json!(public_address(instance))),
    ]
    .into()
}

pub fn own_tags(instance: &Value) -> Vec<&Value> {
    items(&instance["tags"]["items"]).iter().filter(|tag| text(tag).starts_with(OWN_PREFIX)).collect()
}

/// The API always lists the boot disk first.
fn root_disk(instance: &Value) -> &Value {
    &instance["disks"][0]
}

/// The attached disks that are volumes of Castrum's, and not, for example, of a storage driver.
fn volumes(instance: &Value) -> impl Iterator<Item = &Value> {
    items(&instance["disks"])
        .iter()
        .skip(1)
        .filter(|disk| link::name(text(&disk["source"])).starts_with(OWN_PREFIX))
}

fn access_config(instance: &Value) -> Option<&Value> {
    instance["networkInterfaces"][0]["accessConfigs"].get(0)
}

/// A static address, or the name of any other access config, whose address changes at each start.
fn public_address(instance: &Value) -> Option<&str> {
    access_config(instance)
        .map(|config| text(&config[if config["name"] == STATIC { "natIP" } else { "name" }]))
}

pub fn describe(instance: &Value) -> ObservedMachine {
    let created_at = text(&instance["creationTimestamp"]).parse::<jiff::Timestamp>().unwrap_or_default();
    ObservedMachine {
        address: text(&instance["networkInterfaces"][0]["networkIP"]).parse().ok(),
        public_address: access_config(instance).and_then(|config| text(&config["natIP"]).parse().ok()),
        power: match text(&instance["status"]) {
            "RUNNING" => PowerState::On,
            "STOPPED" | "TERMINATED" => PowerState::Off,
            "SUSPENDED" => PowerState::Paused,
            _ => PowerState::Unknown,
        },
        created_at: Timestamp(created_at.as_millisecond().try_into().unwrap_or_default()),
        incarnation: text(&instance["id"]).to_owned(),
    }
}
