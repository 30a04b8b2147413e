//! Creates, changes and deletes single objects, and waits for the result.

use async_trait::async_trait;
use castrum_kit::PowerAction;
use castrum_kit::failure::{invalid, not_ready};
use castrum_kit::json::{items, text};
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Builder, ObjectApi, ObjectType, Phase};
use castrum_kit::wait::Backoff;
use castrum_model::names::{ResourcePath, Timestamp};
use castrum_provider::{EnsureRequest, Failure, ObservedMachine, ObservedResource, PowerState};
use http::Method;
use serde_json::{Value, json};

use crate::account::OpenStack;
use crate::error::LOCKED;
use crate::labels;
use crate::listing::{inbound_rules, is_attached, object};
use crate::session::Service;
use crate::types::{DesiredObject, Object, Type, path_of};

impl OpenStack {
    /// Reads the object at `path`; `None` if it does not exist.
    async fn read(&self, object_type: Type, path: &str) -> Result<Option<Object>, Failure> {
        let Some(mut response) = self.session.get(object_type.service(), path).await? else {
            return Ok(None);
        };
        let mut body = response[object_type.key()].take();
        if object_type == Type::Member {
            body["pool_id"] = json!(path.split('/').nth(2));
        }
        let is_deleted = body["provisioning_status"] == "DELETED" || body["status"] == "SOFT_DELETED";
        Ok((!is_deleted).then(|| object(object_type, body)))
    }

    /// Polls until no operation on the object is in progress, and it is gone, has failed or satisfies `is_done`.
    async fn poll(
        &self,
        object_type: Type,
        path: &str,
        is_done: impl Fn(&Object) -> bool + Send,
    ) -> Result<Option<Object>, Failure> {
        let mut backoff = Backoff::new();
        loop {
            match self.read(object_type, path).await? {
                Some(found)
                    if found.phase == Phase::Busy || found.phase == Phase::Ready && !is_done(&found) =>
                {
                    backoff
                        .wait(|| {
                            format!("an operation on the {object_type} `{}` is still in progress", found.name)
                        })
                        .await?;
                }
                found => return Ok(found),
            }
        }
    }

    /// Waits until no operation on the object is in progress.
    async fn settle(&self, object_type: Type, path: &str) -> Result<Object, Failure> {
        let settled = self.poll(object_type, path, |_| true).await?;
        settled
            .ok_or_else(|| not_ready(format!("the {object_type} at {path} was deleted during an operation")))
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
    async fn write(
        &self,
        object_type: Type,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Object, Failure> {
        let (key, is_new) = (object_type.key(), method == Method::POST);
        let mut response = self.change(object_type, method, path, Some(&json!({ key: body }))).await?;
        let written = object(object_type, response[key].take());
        match object_type.service() {
            Service::Neutron => Ok(written),
            _ if is_new => self.settle(object_type, &format!("{path}/{}", written.id)).await,
            _ => self.settle(object_type, path).await,
        }
    }

    async fn attach(&self, volume: &str, attachment: &Value) -> Result<(), Failure> {
        let (path, server) = (format!("volumes/{volume}"), text(&attachment["server_id"]));
        let is_idle =
            |volume: &Object| !matches!(text(&volume.body["status"]), "reserved" | "attaching" | "detaching");
        let is_complete = |volume: Option<Object>| volume.is_some_and(|volume| is_attached(&volume, server));
        if is_complete(self.poll(Type::Volume, &path, is_idle).await?) {
            return Ok(());
        }
        let body = json!({ Type::Attachment.key(): { "volumeId": volume } });
        self.change(Type::Attachment, Method::POST, &Type::Attachment.collection(attachment), Some(&body))
            .await?;
        if is_complete(self.poll(Type::Volume, &path, is_idle).await?) {
            return Ok(());
        }
        Err(invalid(format!("Nova failed to attach the volume {volume} to the server {server}"))
            .with_hint(format!("run `openstack server event list {server}` for the cause")))
    }

    async fn wait_until_detached(&self, volume: &str) -> Result<Option<Object>, Failure> {
        self.poll(Type::Volume, &format!("volumes/{volume}"), |volume| volume.body["status"] == "available")
            .await
    }

    /// Nova has no immediate stop: it powers a server off if the guest does not shut down in time.
    pub async fn power(&self, server: &str, action: PowerAction) -> Result<(), Failure> {
        let path = format!("servers/{server}");
        let (request, status) = match action {
            PowerAction::Start => ("os-start", "ACTIVE"),
            PowerAction::Stop | PowerAction::ForceStop => ("os-stop", "SHUTOFF"),
        };
        if self.settle(Type::Server, &path).await?.body["status"] == status {
            return Ok(());
        }
        self.change(Type::Server, Method::POST, &format!("{path}/action"), Some(&json!({ request: null })))
            .await?;
        let Object { name, body, .. } = self.settle(Type::Server, &path).await?;
        if body["status"] == status {
            return Ok(());
        }
        Err(invalid(format!("the server `{name}` has the status {} after `{request}`", body["status"]))
            .with_hint(format!("run `openstack server event list {server}` for the cause")))
    }

    async fn delete_server(&self, server: &Object) -> Result<(), Failure> {
        // Nova deletes a server without a shutdown, which would lose the last writes to the volumes that outlive it.
        let volumes = items(&server.body["os-extended-volumes:volumes_attached"]);
        if server.body["status"] == "ACTIVE"
            && volumes.iter().any(|volume| volume["delete_on_termination"] != true)
        {
            self.power(&server.id, PowerAction::Stop).await?;
        }
        self.delete_and_wait(server).await
    }

    async fn delete_and_wait(&self, object: &Object) -> Result<(), Failure> {
        let (object_type, path) = (object.object_type, path_of(object));
        self.change(object_type, Method::DELETE, &path, None).await?;
        if object_type.service() == Service::Neutron {
            return Ok(());
        }
        let subject = format!("the {object_type} `{}`", object.name);
        match self.poll(object_type, &path, |_| false).await?.map(|left| left.phase) {
            None => Ok(()),
            // An object that had failed before can show that state once more before its deletion begins.
            Some(Phase::Failed(failure)) if object.phase == Phase::Ready => {
                Err(Failure { message: format!("failed to delete {subject}: {failure}"), ..failure })
            }
            Some(_) => Err(not_ready(format!("{subject} has failed and is not deleted yet"))),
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
        let (object_type, collection) = (*object_type, object_type.collection(body));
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
                let path = format!("routers/{}/add_router_interface", text(&body["router_id"]));
                self.change(object_type, Method::PUT, &path, Some(&json!({ "subnet_id": name }))).await?;
                Ok(link(name, body.clone()))
            }
            Type::Rule => {
                let rule = self.write(object_type, Method::POST, &collection, body.clone()).await?;
                Ok(link(&rule.id, rule.body))
            }
            Type::Association => self.update(&link(text(&body["id"]), Value::Null), desired).await,
            Type::Attachment => self.attach(name, body).await.map(|()| link(name, body.clone())),
            _ => {
                let mut body = labels::labelled_body(desired);
                // A member's pool is part of the path.
                if let (Type::Member, Some(fields)) = (object_type, body.as_object_mut()) {
                    fields.remove("pool_id");
                }
                let created = self.write(object_type, Method::POST, &collection, body).await?;
                // An operator can define inbound rules that every new security group gets.
                for rule in inbound_rules(&created) {
                    self.delete_and_wait(&object(Type::Rule, rule.clone())).await?;
                }
                Ok(created)
            }
        }
    }

    async fn update(&self, existing: &Object, desired: &DesiredObject) -> Result<Object, Failure> {
        let (object_type, path) = (existing.object_type, path_of(existing));
        let size = |body: &Value| body["size"].as_u64();
        if object_type == Type::Volume && size(&desired.body) > size(&existing.body) {
            let body = json!({ "os-extend": { "new_size": desired.body["size"] } });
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
        let Object { phase, body, .. } = self.write(object_type, Method::PUT, &path, changes.into()).await?;
        Ok(Object { phase, body, ..existing.clone() })
    }

    async fn set_labels(&self, object: &Object, labels: &Labels) -> Result<(), Failure> {
        let (object_type, path) = (object.object_type, path_of(object));
        let tags = json!({ "tags": labels::tags(object, labels) });
        let (path, body) = match object_type.service() {
            Service::Octavia => return self.write(object_type, Method::PUT, &path, tags).await.map(drop),
            Service::Neutron => (format!("{path}/tags"), tags),
            _ => (format!("{path}/metadata"), json!({ "metadata": labels })),
        };
        self.change(object_type, Method::PUT, &path, Some(&body)).await.map(drop)
    }

    async fn delete(&self, object: &Object) -> Result<(), Failure> {
        let path = path_of(object);
        match object.object_type {
            Type::RouterInterface => {
                let path = format!("routers/{}/remove_router_interface", text(&object.body["router_id"]));
                self.session
                    .remove(Service::Neutron, Method::PUT, &path, Some(&json!({ "subnet_id": object.id })))
                    .await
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
        let body = |object_type| {
            objects.iter().find(|object| object.object_type == object_type).map(|object| &object.body)
        };
        let floating = [Type::Address, Type::Association, Type::FloatingIp].into_iter().find_map(body);
        let public = floating.map(|body| text(&body["floating_ip_address"]));
        if let Some(server) = body(Type::Server) {
            let created = text(&server["created"]).parse::<jiff::Timestamp>().unwrap_or_default();
            status.machine = Some(ObservedMachine {
                address: body(Type::Port)
                    .and_then(|port| text(&port["fixed_ips"][0]["ip_address"]).parse().ok()),
                public_address: public.and_then(|address| address.parse().ok()),
                power: match text(&server["status"]) {
                    "ACTIVE" => PowerState::On,
                    "SHUTOFF" => PowerState::Off,
                    "PAUSED" | "SUSPENDED" => PowerState::Paused,
                    _ => PowerState::Unknown,
                },
                created_at: Timestamp(created.as_millisecond().unsigned_abs()),
                incarnation: status.id.clone(),
            });
        } else {
            let internal = body(Type::LoadBalancer).and_then(|balancer| balancer["vip_address"].as_str());
            status.address = public.or(internal).map(str::to_owned);
        }
        // The network's spec does not cover this setting.
        if status.ready
            && body(Type::Subnet)
                .is_some_and(|subnet| subnet["dns_nameservers"] != json!(self.settings.dns_servers))
        {
            status.ready = false;
            status.note = Some("its DNS servers differ from the site's `dnsServers` setting".to_owned());
        }
        Ok(())
    }
}
