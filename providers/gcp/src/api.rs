//! The calls to Google's APIs. Objects are addressed by relative link and represented as JSON, and each change waits for
//! its operation.

use std::time::Duration;

use castrum_kit::PowerAction;
use castrum_kit::failure::no_response;
use castrum_kit::json::{parse, parse_response};
use castrum_kit::labels::Labels;
use castrum_kit::wait::Backoff;
use castrum_provider::Failure;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use google_cloud_auth::credentials::{self, CacheableResource, Credentials};
use google_cloud_compute_v1::{client, model as sdk};
use google_cloud_gax::error::rpc::Status;
use google_cloud_gax::retry_policy::NeverRetry;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::errors::{self, ApiError, bad_credentials};
use crate::link;
use crate::model::{
    ByZone, GrantedPermissions, GroupMember, Image, Labeled, MachineType, Operation, Page, Project, Region,
};
use crate::types::Type;

const TIMEOUT: Duration = Duration::from_mins(1);
/// The `wait` method of an operation returns after about two minutes at the latest.
const WAIT_TIMEOUT: Duration = Duration::from_mins(3);

/// A call that is not sent yet. Its result is in JSON form.
type Call<'a> = BoxFuture<'a, google_cloud_gax::Result<Value>>;

fn call<'a>(sent: impl Future<Output = google_cloud_gax::Result<impl Serialize>> + Send + 'a) -> Call<'a> {
    sent.map(|response| response.map(|body| json!(body))).boxed()
}

/// Sets a request's project, its zone or region, and the name of its object from a link.
macro_rules! at {
    ($request:expr, $link:expr, $set_name:ident $(, $set_location:ident)?) => {
        $request.set_project(link::project($link))$(.$set_location(link::location($link)))?.$set_name(link::name($link))
    };
}

/// Converts JSON to one of the SDK's models. The error omits the cause, which may quote user data.
fn to_model<T: DeserializeOwned>(body: Value) -> Result<T, Failure> {
    serde_json::from_value(body).map_err(|_| {
        Failure::invalid(format!("the provider built an invalid `{}`", std::any::type_name::<T>()))
    })
}

/// The methods that the clients of all object types have, under different signatures.
trait Collection: Send + Sync {
    /// Lists the project and region of `scope`. Zonal objects are listed for all zones at once.
    fn page(&self, scope: &str, filter: Option<&str>, token: Option<String>) -> Call<'_>;
    fn read(&self, link: &str) -> Call<'_>;
    fn create(&self, link: &str, body: Value) -> Result<Call<'_>, Failure>;
    fn remove(&self, link: &str) -> Call<'_>;
}

macro_rules! collection {
    ($client:ident, $model:ident, $set_name:ident $(, $set_location:ident)?; $list:ident $(, $set_region:ident)?) => {
        impl Collection for client::$client {
            fn page(&self, scope: &str, filter: Option<&str>, token: Option<String>) -> Call<'_> {
                let request = self.$list().set_project(link::project(scope))$(.$set_region(link::location(scope)))?;
                call(request.set_or_clear_filter(filter).set_or_clear_page_token(token).send())
            }

            fn read(&self, link: &str) -> Call<'_> {
                call(at!(self.get(), link, $set_name $(, $set_location)?).send())
            }

            fn create(&self, link: &str, body: Value) -> Result<Call<'_>, Failure> {
                let request = self.insert().set_project(link::project(link))$(.$set_location(link::location(link)))?;
                Ok(call(request.set_body(to_model::<sdk::$model>(body)?).send()))
            }

            fn remove(&self, link: &str) -> Call<'_> {
                call(at!(self.delete(), link, $set_name $(, $set_location)?).send())
            }
        }
    };
}

collection!(Networks, Network, set_network; list);
collection!(Firewalls, Firewall, set_firewall; list);
collection!(Subnetworks, Subnetwork, set_subnetwork, set_region; list, set_region);
collection!(Routers, Router, set_router, set_region; list, set_region);
collection!(Addresses, Address, set_address, set_region; list, set_region);
collection!(RegionHealthChecks, HealthCheck, set_health_check, set_region; list, set_region);
collection!(RegionBackendServices, BackendService, set_backend_service, set_region; list, set_region);
collection!(ForwardingRules, ForwardingRule, set_forwarding_rule, set_region; list, set_region);
collection!(Disks, Disk, set_disk, set_zone; aggregated_list);
collection!(InstanceGroups, InstanceGroup, set_instance_group, set_zone; aggregated_list);
collection!(Instances, Instance, set_instance, set_zone; aggregated_list);

/// A change to an existing instance.
#[derive(Debug)]
pub enum InstanceChange<'a> {
    SetTags(sdk::Tags),
    AttachDisk(Box<sdk::AttachedDisk>),
    DetachDisk { device_name: &'a str },
    AddAccessConfig(Box<sdk::AccessConfig>),
    DeleteAccessConfig { name: &'a str },
    Power(PowerAction),
    Resume,
}

pub struct Api {
    credentials: Credentials,
    endpoint: Option<String>,
    addresses: client::Addresses,
    backend_services: client::RegionBackendServices,
    disks: client::Disks,
    firewalls: client::Firewalls,
    forwarding_rules: client::ForwardingRules,
    global_operations: client::GlobalOperations,
    health_checks: client::RegionHealthChecks,
    images: client::Images,
    instance_groups: client::InstanceGroups,
    instances: client::Instances,
    machine_types: client::MachineTypes,
    networks: client::Networks,
    region_operations: client::RegionOperations,
    regions: client::Regions,
    routers: client::Routers,
    subnets: client::Subnetworks,
    zone_operations: client::ZoneOperations,
}

fn default_credentials() -> credentials::Builder {
    // Without a fixed domain, each client would ask the metadata server for it.
    credentials::Builder::default().with_universe_domain("googleapis.com")
}

/// An OAuth token from the Application Default Credentials.
pub async fn access_token() -> Result<String, Failure> {
    let source = default_credentials().build_access_token_credentials().map_err(bad_credentials)?;
    Ok(source.access_token().await.map_err(|error| errors::of_token(&error))?.token)
}

impl Api {
    /// Loads the Application Default Credentials and creates the clients.
    pub async fn new(endpoint: Option<&str>) -> Result<Self, Failure> {
        let credentials = default_credentials().build().map_err(bad_credentials)?;
        macro_rules! connect {
            ($client:ident, $timeout:expr) => {
                client::$client::builder()
                    .with_endpoint(endpoint.unwrap_or("https://compute.googleapis.com"))
                    .with_credentials(credentials.clone())
                    .with_retry_policy(NeverRetry)
                    .with_attempt_timeout($timeout)
                    .build()
                    .await
                    .map_err(|error| {
                        Failure::invalid(format!("cannot create the Compute Engine client: {error}"))
                    })?
            };
        }

        Ok(Self {
            addresses: connect!(Addresses, TIMEOUT),
            backend_services: connect!(RegionBackendServices, TIMEOUT),
            disks: connect!(Disks, TIMEOUT),
            firewalls: connect!(Firewalls, TIMEOUT),
            forwarding_rules: connect!(ForwardingRules, TIMEOUT),
            global_operations: connect!(GlobalOperations, WAIT_TIMEOUT),
            health_checks: connect!(RegionHealthChecks, TIMEOUT),
            images: connect!(Images, TIMEOUT),
            instance_groups: connect!(InstanceGroups, TIMEOUT),
            instances: connect!(Instances, TIMEOUT),
            machine_types: connect!(MachineTypes, TIMEOUT),
            networks: connect!(Networks, TIMEOUT),
            region_operations: connect!(RegionOperations, WAIT_TIMEOUT),
            regions: connect!(Regions, TIMEOUT),
            routers: connect!(Routers, TIMEOUT),
            subnets: connect!(Subnetworks, TIMEOUT),
            zone_operations: connect!(ZoneOperations, WAIT_TIMEOUT),
            endpoint: endpoint.map(str::to_owned),
            credentials,
        })
    }

    fn collection(&self, object_type: Type) -> &dyn Collection {
        match object_type {
            Type::Network => &self.networks,
            Type::Subnet => &self.subnets,
            Type::Router => &self.routers,
            Type::Firewall => &self.firewalls,
            Type::Address => &self.addresses,
            Type::Disk => &self.disks,
            Type::InstanceGroup | Type::Membership => &self.instance_groups,
            Type::HealthCheck => &self.health_checks,
            Type::BackendService => &self.backend_services,
            Type::ForwardingRule => &self.forwarding_rules,
            Type::Instance => &self.instances,
        }
    }

    /// Sends a call that starts an operation, and waits until the operation is done.
    async fn change(&self, object_type: Type, verb: &str, start: Call<'_>) -> Result<(), ApiError> {
        let method = &format!("{}.{verb}", object_type.collection());
        let mut operation: Operation = send(method, start).await?;
        let link = &operation.self_link.as_str().to_owned();
        let mut backoff = Backoff::new();
        while operation.status != "DONE" {
            let wait = match link.split('/').nth(2) {
                Some("zones") => call(at!(self.zone_operations.wait(), link, set_operation, set_zone).send()),
                Some("regions") => {
                    call(at!(self.region_operations.wait(), link, set_operation, set_region).send())
                }
                _ => call(at!(self.global_operations.wait(), link, set_operation).send()),
            };
            // Only the failure is kept: a missing operation does not mean that its object is missing.
            operation = send("operations.wait", wait).await.map_err(Failure::from)?;
            if operation.status != "DONE" {
                backoff.wait(|| format!("{method} is still in progress as `{link}`")).await?;
            }
        }
        ApiError::of_operation(method, &operation).map_or(Ok(()), Err)
    }

    /// Lists the objects whose whole name matches the regular expression `names`, or all. `region` is a link.
    pub async fn list(
        &self,
        object_type: Type,
        region: &str,
        names: Option<&str>,
    ) -> Result<Vec<Value>, Failure> {
        let key = object_type.collection();
        let filter = names.map(|names| format!("name eq \"{names}\""));
        let method = format!("{key}.list");
        let page = |token| self.collection(object_type).page(region, filter.as_deref(), token);
        if !object_type.is_zonal() {
            return Ok(all_items(&method, page).await?);
        }

        let mut objects = Vec::new();
        for page in pages::<ByZone>(&method, page).await? {
            // An aggregated list succeeds even if it lacks zones. Their objects must not count as deleted.
            let zones = format!("{}-", link::name(region));
            if let Some(zone) = page.unreachables.iter().find(|zone| zone.contains(&zones)) {
                let message = format!("{method} could not reach `{zone}`");
                return Err(Failure::transient(message));
            }
            objects.extend(page.items.into_values().flat_map(|zone| zone.objects));
        }
        Ok(objects)
    }

    pub async fn get<T: DeserializeOwned>(&self, object_type: Type, link: &str) -> Result<T, ApiError> {
        send(&format!("{}.get", object_type.collection()), self.collection(object_type).read(link)).await
    }

    pub async fn insert(&self, object_type: Type, link: &str, body: Value) -> Result<(), ApiError> {
        let start = self.collection(object_type).create(link, body)?;
        self.change(object_type, "insert", start).await
    }

    pub async fn delete(&self, object_type: Type, link: &str) -> Result<(), ApiError> {
        self.change(object_type, "delete", self.collection(object_type).remove(link)).await
    }

    /// Replaces the whole object. A patch could not clear a list, because the SDK omits empty ones.
    pub async fn update(&self, object_type: Type, link: &str, body: Value) -> Result<(), ApiError> {
        macro_rules! update {
            ($client:ident, $model:ident, $($setters:ident),+) => {
                call(at!(self.$client.update(), link, $($setters),+).set_body(to_model::<sdk::$model>(body)?).send())
            };
        }
        let start = match object_type {
            Type::Router => update!(routers, Router, set_router, set_region),
            Type::Firewall => update!(firewalls, Firewall, set_firewall),
            Type::HealthCheck => update!(health_checks, HealthCheck, set_health_check, set_region),
            Type::BackendService => {
                update!(backend_services, BackendService, set_backend_service, set_region)
            }
            _ => return Err(Failure::invalid(format!("the {object_type} `{link}` cannot be updated")).into()),
        };
        self.change(object_type, "update", start).await
    }

    /// Replaces the labels, unless they have changed since `object` was read.
    pub async fn set_labels(
        &self,
        object_type: Type,
        object: &Value,
        labels: &Labels,
    ) -> Result<(), ApiError> {
        let object: Labeled = parse(object)?;
        let link = object.self_link.as_str();
        let body = json!({ "labels": labels, "labelFingerprint": object.label_fingerprint });

        macro_rules! set_labels {
            ($client:ident, $model:ident, $($setters:ident),+) => {
                call(at!(self.$client.set_labels(), link, $($setters),+).set_body(to_model::<sdk::$model>(body)?).send())
            };
        }
        let start = match object_type {
            Type::Address => set_labels!(addresses, RegionSetLabelsRequest, set_resource, set_region),
            Type::ForwardingRule => {
                set_labels!(forwarding_rules, RegionSetLabelsRequest, set_resource, set_region)
            }
            Type::Disk => set_labels!(disks, ZoneSetLabelsRequest, set_resource, set_zone),
            Type::Instance => set_labels!(instances, InstancesSetLabelsRequest, set_instance, set_zone),
            _ => {
                return Err(Failure::invalid(format!("the {object_type} `{link}` cannot have labels")).into());
            }
        };

        self.change(object_type, "setLabels", start).await
    }

    pub async fn resize_disk(&self, link: &str, size_gib: u64) -> Result<(), ApiError> {
        let body: sdk::DisksResizeRequest = to_model(json!({ "sizeGb": size_gib }))?;
        let request = at!(self.disks.resize(), link, set_disk, set_zone);
        self.change(Type::Disk, "resize", call(request.set_body(body).send())).await
    }

    pub async fn change_instance(&self, link: &str, change: InstanceChange<'_>) -> Result<(), ApiError> {
        macro_rules! request {
            ($method:ident) => {
                at!(self.instances.$method(), link, set_instance, set_zone)
            };
        }

        let (verb, start) = match change {
            InstanceChange::SetTags(tags) => ("setTags", call(request!(set_tags).set_body(tags).send())),
            InstanceChange::AttachDisk(disk) => {
                ("attachDisk", call(request!(attach_disk).set_body(*disk).send()))
            }
            InstanceChange::DetachDisk { device_name } => {
                ("detachDisk", call(request!(detach_disk).set_device_name(device_name).send()))
            }
            InstanceChange::AddAccessConfig(config) => {
                let request = request!(add_access_config).set_network_interface("nic0");
                ("addAccessConfig", call(request.set_body(*config).send()))
            }
            InstanceChange::DeleteAccessConfig { name } => {
                let request = request!(delete_access_config).set_network_interface("nic0");
                ("deleteAccessConfig", call(request.set_access_config(name).send()))
            }
            InstanceChange::Power(PowerAction::Start) => ("start", call(request!(start).send())),
            // Compute Engine always signals the operating system first.
            InstanceChange::Power(PowerAction::Stop | PowerAction::ForceStop) => {
                ("stop", call(request!(stop).send()))
            }
            InstanceChange::Resume => ("resume", call(request!(resume).send())),
        };

        self.change(Type::Instance, verb, start).await
    }

    /// The last 64 KiB of a running instance's first serial port.
    pub async fn serial_output(&self, link: &str) -> Result<String, ApiError> {
        let request =
            at!(self.instances.get_serial_port_output(), link, set_instance, set_zone).set_start(-65_536);
        let output: sdk::SerialPortOutput =
            send("instances.getSerialPortOutput", call(request.send())).await?;
        Ok(output.contents.unwrap_or_default())
    }

    /// The links of the instances in a group, including stopped ones.
    pub async fn members(&self, group: &str) -> Result<Vec<String>, ApiError> {
        let body: sdk::InstanceGroupsListInstancesRequest = to_model(json!({ "instanceState": "ALL" }))?;
        let request =
            at!(self.instance_groups.list_instances(), group, set_instance_group, set_zone).set_body(body);
        let page = |token| call(request.clone().set_or_clear_page_token(token).send());
        let members: Vec<GroupMember> = all_items("instanceGroups.listInstances", page).await?;
        Ok(members.into_iter().map(|member| member.instance.into()).collect())
    }

    pub async fn add_member(&self, group: &str, instance: &str) -> Result<(), ApiError> {
        let body: sdk::InstanceGroupsAddInstancesRequest =
            to_model(json!({ "instances": [{ "instance": instance }] }))?;
        let request = at!(self.instance_groups.add_instances(), group, set_instance_group, set_zone);
        self.change(Type::InstanceGroup, "addInstances", call(request.set_body(body).send())).await
    }

    pub async fn remove_member(&self, group: &str, instance: &str) -> Result<(), ApiError> {
        let body: sdk::InstanceGroupsRemoveInstancesRequest =
            to_model(json!({ "instances": [{ "instance": instance }] }))?;
        let request = at!(self.instance_groups.remove_instances(), group, set_instance_group, set_zone);
        self.change(Type::InstanceGroup, "removeInstances", call(request.set_body(body).send())).await
    }

    pub async fn region(&self, link: &str) -> Result<Region, ApiError> {
        send("regions.get", call(at!(self.regions.get(), link, set_region).send())).await
    }

    /// An image, or the newest image of a family.
    pub async fn image(&self, link: &str) -> Result<Image, ApiError> {
        if link.contains("/family/") {
            send("images.getFromFamily", call(at!(self.images.get_from_family(), link, set_family).send()))
                .await
        } else {
            send("images.get", call(at!(self.images.get(), link, set_image).send())).await
        }
    }

    /// The machine types of a zone, which is a link.
    pub async fn machine_types(&self, zone: &str) -> Result<Vec<MachineType>, ApiError> {
        let request = at!(self.machine_types.list(), zone, set_zone);
        all_items("machineTypes.list", |token| call(request.clone().set_or_clear_page_token(token).send()))
            .await
    }

    /// The project, with its global quotas.
    pub async fn project(&self, project: &str) -> Result<Project, ApiError> {
        self.request("projects.get", "compute", &format!("compute/v1/projects/{project}"), None).await
    }

    /// Those of `permissions` that the caller has on `resource`, which belongs to the API `service`.
    pub async fn granted(
        &self,
        service: &str,
        resource: &str,
        permissions: &[&str],
    ) -> Result<Vec<String>, ApiError> {
        let path = format!("v1/{resource}:testIamPermissions");
        let body = json!({ "permissions": permissions });
        let response: GrantedPermissions =
            self.request("testIamPermissions", service, &path, Some(body)).await?;
        Ok(response.permissions)
    }

    /// Sends a request without the SDK, for the three preflight calls that would each need another large client.
    async fn request<T: DeserializeOwned>(
        &self,
        method: &str,
        service: &str,
        path: &str,
        body: Option<Value>,
    ) -> Result<T, ApiError> {
        #[expect(
            clippy::default_trait_access,
            reason = "the type is in a crate that is not a direct dependency"
        )]
        let headers = self.credentials.headers(Default::default()).await;
        let CacheableResource::New { data: headers, .. } =
            headers.map_err(|error| errors::of_token(&error))?
        else {
            return Err(bad_credentials("the credentials have no token").into());
        };

        let origin = self.endpoint.clone().unwrap_or_else(|| format!("https://{service}.googleapis.com"));
        let url = format!("{}/{path}", origin.trim_end_matches('/'));
        let lost = |error: reqwest::Error| no_response(method, &error);
        let client =
            reqwest::Client::builder().timeout(TIMEOUT).default_headers(headers).build().map_err(lost)?;
        let request = match body {
            Some(body) => client.post(url).header("content-type", "application/json").body(body.to_string()),
            None => client.get(url),
        };

        let response = request.send().await.map_err(lost)?;
        let status = response.status();
        let body = response.bytes().await.map_err(lost)?;
        if !status.is_success() {
            return Err(ApiError::of_response(
                method,
                status.as_u16(),
                Status::try_from(&body).ok().as_ref(),
            ));
        }

        let body = serde_json::from_slice(&body).map_err(|error| no_response(method, &error))?;
        Ok(parse_response(method, &body)?)
    }
}

async fn send<T: DeserializeOwned>(method: &str, call: Call<'_>) -> Result<T, ApiError> {
    let body = call.await.map_err(|error| ApiError::of_call(method, &error))?;
    Ok(parse_response(method, &body)?)
}

async fn pages<'a, T: DeserializeOwned + Default>(
    method: &str,
    page: impl Fn(Option<String>) -> Call<'a>,
) -> Result<Vec<Page<T>>, ApiError> {
    let mut pages: Vec<Page<T>> = Vec::new();
    while pages.last().is_none_or(|last| !last.next_page_token.is_empty()) {
        let token = pages.last().map(|last| last.next_page_token.clone());
        pages.push(send(method, page(token)).await?);
    }
    Ok(pages)
}

/// The items of all pages of a list that is not aggregated.
async fn all_items<'a, T: DeserializeOwned>(
    method: &str,
    page: impl Fn(Option<String>) -> Call<'a>,
) -> Result<Vec<T>, ApiError> {
    Ok(pages::<Vec<T>>(method, page).await?.into_iter().flat_map(|page| page.items).collect())
}
