//! Lists objects, and derives the links between them.

use castrum_kit::json::{items, text};
use castrum_kit::labels::{KIND, NAME, OBJECT, SITE};
use castrum_kit::objects::Phase;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{CLUSTER_LABEL, Failure, FailureClass};
use futures_util::future::{try_join, try_join_all};
use serde_json::{Value, json};

use crate::account::OpenStack;
use crate::labels;
use crate::session::{Query, Service};
use crate::types::{Object, Type, rule_name};

/// The object that `body` represents.
pub fn object(object_type: Type, body: Value) -> Object {
    let labels = labels::read(object_type.service(), &body);
    let name = match object_type {
        // Floating IPs have no name.
        Type::Address | Type::FloatingIp => labels.get(OBJECT).cloned().unwrap_or_default(),
        _ => text(&body["name"]).to_owned(),
    };
    Object {
        object_type,
        id: text(&body["id"]).to_owned(),
        name,
        labels,
        phase: object_type.phase(&body),
        body,
    }
}

/// An object with the resource of this site that it belongs to.
type Owned = (ResourcePath, Object);

impl OpenStack {
    pub fn owner(&self, object: &Object) -> Option<ResourcePath> {
        self.site.owner(&object.name, &object.labels)
    }

    /// The objects of any owner that match `query`.
    pub async fn query(&self, object_type: Type, query: Query<'_>) -> Result<Vec<Object>, Failure> {
        let (service, mut path) = (object_type.service(), object_type.collection(&Value::Null));
        if matches!(service, Service::Nova | Service::Cinder) {
            path += "/detail";
        }
        let bodies = self.session.list(service, &path, query).await?;
        Ok(bodies.into_iter().map(|body| object(object_type, body)).collect())
    }

    /// The site's objects of a type that is not a link, or those of the resource `only`.
    async fn owned(&self, object_type: Type, only: Option<&ResourcePath>) -> Result<Vec<Owned>, Failure> {
        let (login, service) = (self.session.login().await?, object_type.service());
        if matches!(service, Service::Cinder | Service::Octavia) && !login.offers(service) {
            return Ok(Vec::new());
        }
        // Neutron and Octavia also list shared objects, and those of all projects to an administrator.
        let project =
            matches!(service, Service::Neutron | Service::Octavia).then_some(("project_id", &*login.project));
        let filter = self.filter(object_type, only);
        let query: Vec<_> = filter.iter().map(|(key, value)| (*key, value.as_str())).chain(project).collect();
        let is_optional = service == Service::Octavia && !self.has_load_balancers;
        let objects = match self.query(object_type, &query).await {
            // Some clouds reserve Octavia for a separate role, which a site without load balancers does not need.
            Err(failure) if is_optional && failure.class == FailureClass::Denied => Vec::new(),
            objects => objects?,
        };
        let owned = objects.into_iter().filter_map(|object| Some((self.owner(&object)?, object)));
        Ok(owned.filter(|(path, _)| only.is_none_or(|only| only == path)).collect())
    }

    /// The query parameter that narrows the listing of a type whose number grows with the cluster.
    fn filter(&self, object_type: Type, only: Option<&ResourcePath>) -> Option<(&'static str, String)> {
        let Some(path) = only else {
            return match object_type {
                Type::Server => Some(("name", format!("^{}", self.site.name_prefix()))),
                Type::Volume => Some(("metadata", json!({ CLUSTER_LABEL: self.site.cluster }).to_string())),
                _ => None,
            };
        };
        let name = self.site.object_name(&path.name);
        let labels = self.site.labels(path, &name);
        match object_type {
            Type::Server => Some(("name", format!("^{name}$"))),
            Type::Volume => {
                let metadata = [CLUSTER_LABEL, SITE, KIND, NAME].map(|key| (key, labels[key].as_str()));
                Some(("metadata", metadata.into_iter().collect::<Value>().to_string()))
            }
            Type::Port | Type::Address | Type::FloatingIp => {
                Some(("description", labels::description(&labels)))
            }
            _ => None,
        }
    }

    fn link(&self, object_type: Type, path: &ResourcePath, name: &str, id: &str, body: Value) -> Object {
        let labels = self.site.labels(path, name);
        Object { object_type, id: id.to_owned(), name: name.to_owned(), labels, phase: Phase::Ready, body }
    }

    pub async fn list_objects(
        &self,
        object_type: Type,
        only: Option<&ResourcePath>,
    ) -> Result<Vec<Object>, Failure> {
        match object_type {
            Type::RouterInterface => self.router_interfaces().await,
            Type::Rule => self.rules().await,
            Type::Association => self.associations(only).await,
            Type::Attachment => self.attachments(only).await,
            Type::Member => self.members(only).await,
            _ => Ok(self.owned(object_type, only).await?.into_iter().map(|(_, object)| object).collect()),
        }
    }

    /// The interfaces between the site's routers and the site's subnets. Each is named by its subnet's id.
    async fn router_interfaces(&self) -> Result<Vec<Object>, Failure> {
        let (routers, subnets) =
            try_join(self.owned(Type::Router, None), self.owned(Type::Subnet, None)).await?;
        let mut links = Vec::new();
        for (path, router) in &routers {
            for port in self.query(Type::Port, &[("device_id", &router.id)]).await? {
                let subnet = text(&port.body["fixed_ips"][0]["subnet_id"]);
                // A distributed router has a second port in the subnet, for SNAT.
                let is_interface = text(&port.body["device_owner"]).contains("interface");
                if is_interface && subnets.iter().any(|(_, own)| own.id == subnet) {
                    let body = json!({ "router_id": router.id, "subnet_id": subnet });
                    links.push(self.link(Type::RouterInterface, path, subnet, subnet, body));
                }
            }
        }
        Ok(links)
    }

    async fn rules(&self) -> Result<Vec<Object>, Failure> {
        let mut links = Vec::new();
        for (path, group) in self.owned(Type::SecurityGroup, None).await? {
            let link = |rule: &Value| {
                self.link(Type::Rule, &path, &rule_name(rule), text(&rule["id"]), rule.clone())
            };
            links.extend(inbound_rules(&group).map(link));
        }
        Ok(links)
    }

    /// The static addresses that are bound to the ports of machines. Each is named like its address.
    async fn associations(&self, only: Option<&ResourcePath>) -> Result<Vec<Object>, Failure> {
        let ports = self.owned(Type::Port, only).await?;
        if ports.is_empty() {
            return Ok(Vec::new());
        }
        let login = self.session.login().await?;
        let bound = ports.iter().filter(|_| only.is_some()).map(|(_, port)| ("port_id", port.id.as_str()));
        let query: Vec<_> = bound.chain([("project_id", login.project.as_str())]).collect();
        let addresses = self.query(Type::Address, &query).await?.into_iter();
        let is_static =
            |address: &Object| self.owner(address).is_some_and(|path| path.kind == ResourceKind::Address);
        let links = addresses.filter(is_static).filter_map(|Object { name, id, body, .. }| {
            let (path, _) = ports.iter().find(|(_, port)| body["port_id"] == port.id)?;
            Some(self.link(Type::Association, path, &name, &id, body))
        });
        Ok(links.collect())
    }

    /// The data volumes that are attached to the site's servers. Each attachment is named by its volume's id.
    async fn attachments(&self, only: Option<&ResourcePath>) -> Result<Vec<Object>, Failure> {
        let servers = self.owned(Type::Server, only).await?;
        // Nova deletes a root volume with its server.
        let data_volumes = |server: &Object| -> Vec<String> {
            let attached = items(&server.body["os-extended-volumes:volumes_attached"]).iter();
            let kept = attached.filter(|volume| volume["delete_on_termination"] != true);
            kept.map(|volume| text(&volume["id"]).to_owned()).collect()
        };
        if only.is_some() && servers.iter().all(|(_, server)| data_volumes(server).is_empty()) {
            return Ok(Vec::new());
        }
        let mut links = Vec::new();
        for (_, volume) in
            self.owned(Type::Volume, None).await?.iter().filter(|(path, _)| path.kind == ResourceKind::Volume)
        {
            for (path, server) in servers.iter().filter(|(_, server)| is_attached(volume, &server.id)) {
                let body = json!({ "server_id": server.id });
                links.push(self.link(Type::Attachment, path, &volume.id, &volume.id, body));
            }
        }
        Ok(links)
    }

    async fn members(&self, only: Option<&ResourcePath>) -> Result<Vec<Object>, Failure> {
        let tag = only.map(|machine| format!("{NAME}={}", machine.name));
        let query: Vec<_> = tag.iter().map(|tag| ("tags", tag.as_str())).collect();
        let mut pools = self.owned(Type::Pool, None).await?;
        pools.retain(|(_, pool)| !items(&pool.body["members"]).is_empty());
        Ok(try_join_all(pools.iter().map(|(_, pool)| self.members_of(pool, &query))).await?.concat())
    }

    pub async fn members_of(&self, pool: &Object, query: Query<'_>) -> Result<Vec<Object>, Failure> {
        let path = Type::Member.collection(&json!({ "pool_id": pool.id }));
        let members = self.session.list(Service::Octavia, &path, query).await?.into_iter().map(|mut body| {
            body["pool_id"] = json!(pool.id);
            object(Type::Member, body)
        });
        Ok(members.collect())
    }
}

pub fn inbound_rules(group: &Object) -> impl Iterator<Item = &Value> {
    items(&group.body["security_group_rules"]).iter().filter(|rule| rule["direction"] == "ingress")
}

pub fn is_attached(volume: &Object, server: &str) -> bool {
    items(&volume.body["attachments"]).iter().any(|attachment| attachment["server_id"] == server)
}
