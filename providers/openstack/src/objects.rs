//! Creates, changes and deletes single objects, and waits for the result.

use async_trait::async_trait;
use castrum_kit::PowerAction;
use castrum_kit::json::{overlay, parse};
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Builder, ObjectApi, ObjectType, Phase, parse_first};
use castrum_kit::wait::Backoff;
use castrum_model::names::{ResourcePath, Timestamp};
use castrum_provider::{
    CloudInstance, EnsureRequest, Failure, ObservedMachine, ObservedResource, PowerState,
};
use http::Method;
use serde_json::{Value, json};

use crate::account::OpenStack;
use crate::error::LOCKED;
use crate::labels;
use crate::listing::{attached_servers, inbound_rules, object};
use crate::model::{
    Attachment, FloatingIpState, LoadBalancerState, Port, PortState, Resource, RouterInterface, ServerState,
    Status, Subnet, Volume,
};
use crate::session::Service;
use crate::types::{DesiredObject, Object, Type, path_of};

/// The status of a server or a volume.
fn status_of(object: &Object) -> Result<String, Failure> {
    Ok(object.parse::<Status>()?.status)
}

impl OpenStack {
    /// Reads the object at `path`; `None` if it does not exist.
    async fn read(&self, object_type: Type, path: &str) -> Result<Option<Object>, Failure> {
        let Some(response) = self.session.get(object_type.service(), path).await? else {
            return Ok(None);
        };
        let mut body = object_type.unwrap_response(response)?;
        if object_type == Type::Member {
            body = overlay(body, &json!({ "pool_id": path.split('/').nth(2) }));
        }
        if object_type.is_deleted(&body)? {
            return Ok(None);
        }
        object(object_type, body).map(Some)
    }

    /// Polls until no operation on the object is in progress, and it is gone, has failed or satisfies `is_done`.
    async fn poll(
        &self,
        object_type: Type,
        path: &str,
        is_done: impl Fn(&Object) -> Result<bool, Failure> + Send,
    ) -> Result<Option<Object>, Failure> {
        let mut backoff = Backoff::new();
        loop {
            match self.read(object_type, path).await? {
                Some(found)
                    if found.phase == Phase::Busy || found.phase == Phase::Ready && !is_done(&found)? =>
                {
                    let subject = format!("the {object_type} `{}`", found.name);
                    backoff.wait(|| format!("an operation on {subject} is still in progress")).await?;
                }
                found => return Ok(found),
            }
        }
    }

    /// Waits until no operation on the object is in progress.
    async fn settle(&self, object_type: Type, path: &str) -> Result<Object, Failure> {
        let settled = self.poll(object_type, path, |_| Ok(true)).await?;
        settled.ok_or_else(|| {
            Failure::not_ready(format!("the {object_type} at {path} was deleted during an operation"))
        })
    }

    /// Sends a change to the service of `object_type`. A `DELETE` of a missing object succeeds.
    async fn change(
        &self,
        object_type: Type,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let service = object_type.service();
        // Octavia accepts one change per load balancer at a time. Only the first in line polls for its turn.
        let _turn = if service == Service::Octavia { Some(self.octavia_turn.lock().await) } else { None };
        let mut backoff = Backoff::new();
        loop {
            let result = match method {
                Method::DELETE => {
                    self.session.remove(service, Method::DELETE, path, body).await.map(|()| Value::Null)
                }
                _ => self.session.call(service, method.clone(), path, body).await,
            };
            match result {
                Err(failure) if failure.message.contains(LOCKED) => backoff.wait(|| failure.message).await?,
                result => return result,
            }
        }
    }

    /// Sends `body` to `path`, and returns the object once the operation is complete.
    pub async fn write(
        &self,
        object_type: Type,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Object, Failure> {
        let key = object_type.key();
        let is_new = method == Method::POST;
        let response = self.change(object_type, method, path, Some(&json!({ key: body }))).await?;
        let written = object_type.unwrap_response(response)?;
        match object_type.service() {
            Service::Neutron => object(object_type, written),
            _ if is_new => {
                self.settle(object_type, &format!("{path}/{}", parse::<Resource>(&written)?.id)).await
            }
            _ => self.settle(object_type, path).await,
        }
    }

    async fn attach(&self, volume: &str, attachment: &Value) -> Result<(), Failure> {
        let path = format!("volumes/{volume}");
        let Attachment { server_id: server } = parse(attachment)?;
        let is_idle = |volume: &Object| {
            Ok(!matches!(status_of(volume)?.as_str(), "reserved" | "attaching" | "detaching"))
        };
        let is_complete = |volume: Option<Object>| {
            volume.map_or(Ok(false), |volume| attached_servers(&volume).map(|users| users.contains(&server)))
        };
        if is_complete(self.poll(Type::Volume, &path, is_idle).await?)? {
            return Ok(());
        }
        let body = json!({ Type::Attachment.key(): { "volumeId": volume } });
        self.change(Type::Attachment, Method::POST, &Type::Attachment.collection(attachment)?, Some(&body))
            .await?;
        if is_complete(self.poll(Type::Volume, &path, is_idle).await?)? {
            return Ok(());
        }
        Err(Failure::invalid(format!("Nova failed to attach the volume {volume} to the server {server}"))
            .with_hint(format!("run `openstack server event list {server}` for the cause")))
    }

    async fn wait_until_detached(&self, volume: &str) -> Result<Option<Object>, Failure> {
        self.poll(Type::Volume, &format!("volumes/{volume}"), |volume| Ok(status_of(volume)? == "available"))
            .await
    }

    /// Nova has no immediate stop: it powers a server off if the guest does not shut down in time.
    pub async fn power(&self, server: &str, action: PowerAction) -> Result<(), Failure> {
        let path = format!("servers/{server}");
        let (request, status) = match action {
            PowerAction::Start => ("os-start", "ACTIVE"),
            PowerAction::Stop | PowerAction::ForceStop => ("os-stop", "SHUTOFF"),
        };
        if status_of(&self.settle(Type::Server, &path).await?)? == status {
            return Ok(());
        }
        self.change(Type::Server, Method::POST, &format!("{path}/action"), Some(&json!({ request: null })))
            .await?;
        let settled = self.settle(Type::Server, &path).await?;
        let actual = status_of(&settled)?;
        if actual == status {
            return Ok(());
        }
        Err(Failure::invalid(format!(
            "the server `{}` has the status `{actual}` after `{request}`",
            settled.name
        ))
        .with_hint(format!("run `openstack server event list {server}` for the cause")))
    }

    async fn delete_server(&self, server: &Object) -> Result<(), Failure> {
        // Nova deletes a server without a shutdown, which would lose the last writes to the volumes that outlive it.
        let state: ServerState = server.parse()?;
        if state.status == "ACTIVE" && state.has_data_volumes() {
            self.power(&server.id, PowerAction::Stop).await?;
        }
        self.delete_and_wait(server).await
    }

    async fn delete_and_wait(&self, object: &Object) -> Result<(), Failure> {
        let object_type = object.object_type;
        let path = path_of(object)?;
        self.change(object_type, Method::DELETE, &path, None).await?;
        if object_type.service() == Service::Neutron {
            return Ok(());
        }
        let subject = format!("the {object_type} `{}`", object.name);
        match self.poll(object_type, &path, |_| Ok(false)).await?.map(|left| left.phase) {
            None => Ok(()),
            // An object that had failed before can show that state once more before its deletion begins.
            Some(Phase::Failed(failure)) if object.phase == Phase::Ready => {
                Err(Failure { message: format!("failed to delete {subject}: {failure}"), ..failure })
            }
            Some(_) => Err(Failure::not_ready(format!("{subject} has failed and is not deleted yet"))),
        }
    }
}

#[async_trait]
impl ObjectApi for OpenStack {
    type Type = Type;

    async fn list(&self, object_type: Type, only: Option<&ResourcePath>) -> Result<Vec<Object>, Failure> {
        self.list_objects(object_type, only).await
    }

    async fn create(&self, desired: &DesiredObject) -> Result<Object, Failure> {
        let DesiredObject { object_type, name, labels, body } = desired;
        let object_type = *object_type;
        let collection = object_type.collection(body)?;
        let link = |id: &str, body: Value| Object {
            object_type,
            id: id.to_owned(),
            name: name.clone(),
            labels: labels.clone(),
            phase: Phase::Ready,
            body,
        };

        match object_type {
            Type::RouterInterface => {
                let path =
                    format!("routers/{}/add_router_interface", parse::<RouterInterface>(body)?.router_id);
                self.change(object_type, Method::PUT, &path, Some(&json!({ "subnet_id": name }))).await?;
                Ok(link(name, body.clone()))
            }
            Type::Rule => {
                let rule = self.write(object_type, Method::POST, &collection, body.clone()).await?;
                Ok(link(&rule.id, rule.body))
            }
            Type::Association => self.update(&link(&parse::<Resource>(body)?.id, Value::Null), desired).await,
            Type::Attachment => self.attach(name, body).await.map(|()| link(name, body.clone())),
            _ => {
                let mut body = labels::labelled_body(desired);
                // A member's pool is part of the path.
                if let (Type::Member, Some(fields)) = (object_type, body.as_object_mut()) {
                    fields.remove("pool_id");
                }
                let created = self.write(object_type, Method::POST, &collection, body).await?;

                // An operator can define inbound rules that every new security group gets.
                if object_type == Type::SecurityGroup {
                    for rule in inbound_rules(&created)? {
                        self.delete_and_wait(&object(Type::Rule, json!(rule))?).await?;
                    }
                }
                Ok(created)
            }
        }
    }

    async fn update(&self, existing: &Object, desired: &DesiredObject) -> Result<Object, Failure> {
        let object_type = existing.object_type;
        let path = path_of(existing)?;
        if object_type == Type::Volume
            && let Volume { size } = parse(&desired.body)?
            && size > existing.parse::<Volume>()?.size
        {
            let body = json!({ "os-extend": { "new_size": size } });
            self.change(object_type, Method::POST, &format!("{path}/action"), Some(&body)).await?;
            return self.settle(object_type, &path).await;
        }
        let config = object_type.config(&desired.body)?;
        let fields = object_type.mutable_fields().iter();
        let mut changes: serde_json::Map<_, _> = fields
            .map(|field| ((*field).to_owned(), config.get(field).unwrap_or(&desired.body[field]).clone()))
            .collect();
        // Neutron's policy may forbid a field even if its value stays the same.
        changes.retain(|field, value| existing.body[field] != *value);
        if changes.is_empty() {
            return Ok(existing.clone());
        }
        if let Some(groups) = changes.get_mut("security_groups") {
            let kept = self.controller_groups_of(&existing.id).await?;
            *groups = json!(&parse::<Port>(&desired.body)?.security_groups | &kept);
        }

        let mut written = self.write(object_type, Method::PUT, &path, changes.into()).await?;
        if object_type == Type::Port {
            self.hide_controller_groups(std::slice::from_mut(&mut written)).await?;
        }
        Ok(Object { phase: written.phase, body: written.body, ..existing.clone() })
    }

    async fn set_labels(&self, object: &Object, labels: &Labels) -> Result<(), Failure> {
        let object_type = object.object_type;
        let path = path_of(object)?;
        let tags = json!({ "tags": labels::tags(object, labels)? });
        let (path, body) = match object_type.service() {
            Service::Octavia => return self.write(object_type, Method::PUT, &path, tags).await.map(drop),
            Service::Neutron => (format!("{path}/tags"), tags),
            _ => (format!("{path}/metadata"), json!({ "metadata": labels })),
        };
        self.change(object_type, Method::PUT, &path, Some(&body)).await.map(drop)
    }

    async fn delete(&self, object: &Object) -> Result<(), Failure> {
        let path = path_of(object)?;
        match object.object_type {
            Type::RouterInterface => {
                let RouterInterface { router_id } = object.parse()?;
                let path = format!("routers/{router_id}/remove_router_interface");
                let body = json!({ "subnet_id": object.id });
                self.session.remove(Service::Neutron, Method::PUT, &path, Some(&body)).await
            }
            Type::Association => {
                let body = json!({ "floatingip": { "port_id": null } });
                self.session.remove(Service::Neutron, Method::PUT, &path, Some(&body)).await
            }
            Type::Attachment => {
                self.change(Type::Attachment, Method::DELETE, &path, None).await?;
                self.wait_until_detached(&object.id).await.map(drop)
            }
            Type::Volume => match self.wait_until_detached(&object.id).await? {
                Some(volume) => self.delete_and_wait(&volume).await,
                None => Ok(()),
            },
            Type::Server => self.delete_server(object).await,
            _ => self.delete_and_wait(object).await,
        }
    }

    async fn build(&self, request: &EnsureRequest, builder: &Builder<'_, Self>) -> Result<(), Failure> {
        self.build_resource(request, builder).await
    }

    async fn prepare_removal(&self, path: &ResourcePath, objects: &[Object]) -> Result<(), Failure> {
        self.require_no_dependents(path, objects).await
    }

    fn describe(&self, status: &mut ObservedResource, objects: &[Object]) -> Result<(), Failure> {
        let floating = objects.iter().find(|object| {
            matches!(object.object_type, Type::Address | Type::Association | Type::FloatingIp)
        });
        let floating: Option<FloatingIpState> = floating.map(Object::parse).transpose()?;
        let public = floating.map(|floating| floating.floating_ip_address);

        if let Some(server) = parse_first::<_, ServerState>(objects, Type::Server)? {
            let port: Option<PortState> = parse_first(objects, Type::Port)?;
            status.machine = Some(ObservedMachine {
                address: port.and_then(|port| Some(port.fixed_ips.first()?.ip_address)),
                public_address: public,
                power: match server.status.as_str() {
                    "ACTIVE" => PowerState::On,
                    "SHUTOFF" => PowerState::Off,
                    "PAUSED" | "SUSPENDED" => PowerState::Paused,
                    _ => PowerState::Unknown,
                },
                created_at: Timestamp(server.created.as_millisecond().unsigned_abs()),
                incarnation: status.id.clone(),
                instance: Some(CloudInstance {
                    provider_id: format!("openstack:///{}", status.id),
                    node_name: None,
                    zone: None,
                }),
            });
        } else {
            let balancer: Option<LoadBalancerState> = parse_first(objects, Type::LoadBalancer)?;
            let internal = balancer.and_then(|balancer| balancer.vip_address);
            status.address = public.or(internal).map(|address| address.to_string());
        }

        // The network's spec does not cover this setting.
        let subnet: Option<Subnet> = parse_first(objects, Type::Subnet)?;
        if status.ready && subnet.is_some_and(|subnet| subnet.dns_nameservers != self.settings.dns_servers) {
            status.ready = false;
            status.note = Some("its DNS servers differ from the site's `dnsServers` setting".to_owned());
        }
        Ok(())
    }
}
