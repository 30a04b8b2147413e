//! Lists, creates, updates and deletes single objects for the kit.

use async_trait::async_trait;
use castrum_kit::failure::{Dependent, name_conflict, require_unused};
use castrum_kit::json::{overlay, parse};
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Builder, DesiredObject, Listing, Object, ObjectApi, Phase};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{EnsureRequest, Failure, FailureClass, ObservedResource, ResourceSpec};
use futures_util::future::try_join_all;
use serde_json::json;

use crate::cloud::Gcp;
use crate::errors::{ApiError, optional};
use crate::link::{self, Link};
use crate::machine;
use crate::model::{self, Disk, Membership, ReservedAddress, Resource, Zonal};
use crate::types::{Type, description};

const IN_USE_HINT: &str = "delete or detach the object that is in the way, then run the command again";

impl Gcp {
    async fn list_matching(&self, object_type: Type, names: Option<&str>) -> Listing<Type> {
        let bodies = self.api().await?.list(object_type, &self.region_link(object_type), names).await?;
        bodies.into_iter().map(|body| object_type.object(&self.site, body)).collect()
    }

    /// Selects objects by name, because most types have no labels to filter by.
    pub async fn list_site(&self, object_type: Type, only: Option<&ResourcePath>) -> Listing<Type> {
        use ResourceKind::{Address, Machine, Volume};
        let names = match only {
            Some(path) if matches!(path.kind, Address | Machine | Volume) => {
                self.site.object_name(&path.name)
            }
            _ => format!("{}.*", self.site.name_prefix()),
        };
        self.list_matching(object_type, Some(&names)).await
    }

    async fn get(&self, object_type: Type, link: &str) -> Result<Object<Type>, Failure> {
        let body = optional(self.api().await?.get(object_type, link).await)?;
        let body =
            body.ok_or_else(|| Failure::not_ready(format!("the {object_type} `{link}` has disappeared")))?;
        object_type.object(&self.site, body)
    }

    /// The failure for a creation that found its name taken.
    async fn conflict(&self, object_type: Type, link: &str, error: ApiError) -> Failure {
        // The name of an instance's root disk can be taken too.
        if !error.failure.message.contains(link) {
            return Failure { class: FailureClass::NotOwned, ..error.into() }.with_hint(IN_USE_HINT);
        }
        match self.get(object_type, link).await {
            Ok(Object { name, labels, .. }) if self.site.owner(&name, &labels).is_some() => {
                Failure::not_ready(format!("another call is creating the {object_type} `{name}`"))
            }
            Ok(other) => name_conflict(object_type, &other.name),
            Err(failure) => failure,
        }
    }

    /// Makes an in-use error final if the user is not one of the site's objects, because waiting would not help.
    fn classify_in_use(&self, error: ApiError) -> Failure {
        let failure = Failure::from(error);
        match failure.message.split_once("is already being used by") {
            Some((_, user)) if !user.contains(&self.site.name_prefix()) => {
                Failure { class: FailureClass::NotOwned, ..failure }.with_hint(IN_USE_HINT)
            }
            _ => failure,
        }
    }
}

#[async_trait]
impl ObjectApi for Gcp {
    type Type = Type;

    async fn list(&self, object_type: Type, only: Option<&ResourcePath>) -> Listing<Type> {
        match object_type {
            Type::Membership => self.memberships(only).await,
            _ => self.list_site(object_type, only).await,
        }
    }

    async fn create(&self, desired: &DesiredObject<Type>) -> Result<Object<Type>, Failure> {
        let DesiredObject { object_type, name, labels, body } = desired;
        if *object_type == Type::Membership {
            let membership = parse(body)?;
            self.join_group(&membership).await?;
            return Ok(machine::membership(&membership, labels.clone()));
        }
        let zone = if object_type.is_zonal() { parse::<Zonal>(body)?.zone } else { Link::default() };
        let link = self.link(*object_type, zone.name(), name);
        let mut body = if object_type.has_described_labels() {
            overlay(json!({ "name": name, "description": description(labels) }), body)
        } else {
            overlay(json!({ "name": name, "labels": labels }), body)
        };
        if let Some(fields) = body.as_object_mut() {
            fields.remove("zone");
        }
        match self.api().await?.insert(*object_type, &link, body).await {
            Ok(()) => self.get(*object_type, &link).await,
            Err(error) if error.status == 409 => Err(self.conflict(*object_type, &link, error).await),
            Err(error) => Err(self.classify_in_use(error)),
        }
    }

    async fn update(
        &self,
        existing: &Object<Type>,
        desired: &DesiredObject<Type>,
    ) -> Result<Object<Type>, Failure> {
        let api = self.api().await?;
        let Object { object_type, id, body, .. } = existing;
        match object_type {
            Type::Router | Type::Firewall | Type::HealthCheck | Type::BackendService => {
                api.update(*object_type, id, overlay(body.clone(), &desired.body)).await?;
            }
            Type::Disk => {
                let size = parse::<Disk>(&desired.body)?.size_gb;
                if size <= existing.parse::<Disk>()?.size_gb {
                    return Ok(existing.clone());
                }
                api.resize_disk(id, size.0).await?;
            }
            Type::Instance => self.update_instance(existing, &parse(&desired.body)?).await?,
            _ => return Ok(existing.clone()),
        }
        self.get(*object_type, id).await
    }

    async fn set_labels(&self, object: &Object<Type>, labels: &Labels) -> Result<(), Failure> {
        let api = self.api().await?;
        let Object { object_type, id, body, .. } = object;
        // The root disk comes first: only the instance's labels show that tags are missing.
        if *object_type == Type::Instance {
            self.tag_root_disk(object).await?;
        }
        if object_type.has_labels() {
            return Ok(api.set_labels(*object_type, body, labels).await?);
        }
        let body = overlay(body.clone(), &json!({ "description": description(labels) }));
        Ok(api.update(*object_type, id, body).await?)
    }

    async fn delete(&self, object: &Object<Type>) -> Result<(), Failure> {
        let api = self.api().await?;
        let Object { object_type, id, body, .. } = object;
        let result = match object_type {
            Type::Membership => {
                let Membership { group, instance } = parse(body)?;
                api.remove_member(&group, &instance).await
            }
            _ => api.delete(*object_type, id).await,
        };
        match result {
            Err(error) if error.status != 404 && error.code != "memberNotFound" => {
                Err(self.classify_in_use(error))
            }
            _ => Ok(()),
        }
    }

    async fn build(&self, request: &EnsureRequest, builder: &Builder<'_, Self>) -> Result<(), Failure> {
        let name = &request.path.name;
        match &request.spec {
            ResourceSpec::Network(spec) => self.build_network(name, spec, builder).await,
            ResourceSpec::Firewall(spec) => self.build_firewall(name, spec, builder).await,
            ResourceSpec::Address => self.build_address(name, builder).await,
            ResourceSpec::Volume(spec) => self.build_volume(name, spec, builder).await,
            ResourceSpec::LoadBalancer(spec) => self.build_balancer(name, spec, builder).await,
            ResourceSpec::Machine(spec) => self.build_machine(request, spec, builder).await,
            ResourceSpec::Image(_) => Err(Failure::invalid("provider `gcp` does not create images")),
        }
    }

    async fn prepare_removal(&self, path: &ResourcePath, objects: &[Object<Type>]) -> Result<(), Failure> {
        use Type::{
            Address, BackendService, Firewall, ForwardingRule, Instance, InstanceGroup, Router, Subnet,
        };

        let candidates: &[Type] = match path.kind {
            ResourceKind::Network => {
                &[Instance, ForwardingRule, Address, InstanceGroup, Firewall, Router, Subnet]
            }
            ResourceKind::Firewall => &[Instance],
            ResourceKind::LoadBalancer => &[ForwardingRule, BackendService],
            _ => &[],
        };
        let candidates =
            try_join_all(candidates.iter().map(|of| self.list_matching(*of, None))).await?.concat();

        let is_part = |link: &str| objects.iter().any(|object| object.id == link);
        let mut dependents = Vec::new();
        for other in candidates.iter().filter(|other| !is_part(&other.id)) {
            if depends_on(other, objects)? {
                let is_owned = self.site.owner(&other.name, &other.labels).is_some();
                dependents.push(Dependent {
                    description: format!("{} {}", other.object_type, other.name),
                    is_owned,
                });
            }
        }

        // Addresses and disks name their users.
        for object in objects.iter().filter(|object| matches!(object.object_type, Address | Type::Disk)) {
            let users = object.parse::<Resource>()?.users.into_iter();
            dependents.extend(users.filter(|user| !is_part(user.as_str())).map(|user| Dependent {
                is_owned: user.name().starts_with(&self.site.name_prefix()),
                description: user.into(),
            }));
        }

        require_unused(path, dependents)
    }

    fn describe(&self, status: &mut ObservedResource, objects: &[Object<Type>]) -> Result<(), Failure> {
        let Some(first) = objects.first() else { return Ok(()) };
        match first.object_type {
            Type::Instance => status.machine = Some(machine::describe(first)?),
            Type::Address if first.phase == Phase::Ready => {
                status.address = Some(first.parse::<ReservedAddress>()?.address);
            }
            // The disk is attached under its name, which the node finds as `/dev/disk/by-id/google-NAME`.
            Type::Disk => status.id.clone_from(&first.name),
            Type::Network => status.id.clone_from(&first.id),
            _ => {}
        }
        Ok(())
    }
}

/// Whether `other` refers to one of `objects`, or is an instance that a firewall rule among them protects.
fn depends_on(other: &Object<Type>, objects: &[Object<Type>]) -> Result<bool, Failure> {
    for object in objects {
        let depends = if object.object_type == Type::Firewall {
            let rule: model::Firewall = object.parse()?;
            link::mentions(&other.body, rule.network.as_str())
                && other.parse::<model::Instance>()?.own_tags().any(|tag| rule.target_tags.contains(tag))
        } else {
            link::mentions(&other.body, &object.id)
        };
        if depends {
            return Ok(true);
        }
    }
    Ok(false)
}
