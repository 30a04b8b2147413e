//! Lists objects, and derives the links between them.

use castrum_kit::json::{overlay, parse};
use castrum_kit::labels::{KIND, NAME, OBJECT, SITE};
use castrum_kit::objects::{Listing, Phase};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{CLUSTER_LABEL, Failure, FailureClass};
use futures_util::future::{try_join, try_join_all};
use serde_json::{Value, json};

use crate::account::OpenStack;
use crate::labels;
use crate::model::{
    Attachment, FloatingIp, PoolState, PortState, Resource, RouterInterface, RuleState, SecurityGroupState,
    ServerState, VolumeState,
};
use crate::session::{Query, Service};
use crate::types::{Object, Type, members_path, rule_name};

/// The object that `body` represents.
pub fn object(object_type: Type, body: Value) -> Result<Object, Failure> {
    let resource: Resource = parse(&body)?;
    let labels = labels::read(object_type.service(), &resource);
    let name = match object_type {
        // Floating IPs have no name.
        Type::Address | Type::FloatingIp => labels.get(OBJECT).cloned().unwrap_or_default(),
        _ => resource.name,
    };
    Ok(Object { object_type, id: resource.id, name, labels, phase: object_type.phase(&body)?, body })
}

/// An object with the resource of this site that it belongs to.
type Owned = (ResourcePath, Object);

impl OpenStack {
    pub fn owner(&self, object: &Object) -> Option<ResourcePath> {
        self.site.owner(&object.name, &object.labels)
    }

    /// The objects of any owner that match `query`.
    pub async fn query(&self, object_type: Type, query: Query<'_>) -> Listing<Type> {
        let service = object_type.service();
        let mut path = object_type.collection(&Value::Null)?;
        if matches!(service, Service::Nova | Service::Cinder) {
            path += "/detail";
        }
        let bodies = self.session.list(service, &path, query).await?;
        bodies.into_iter().map(|body| object(object_type, body)).collect()
    }

    /// The site's objects of a type that is not a link, or those of the resource `only`.
    async fn owned(&self, object_type: Type, only: Option<&ResourcePath>) -> Result<Vec<Owned>, Failure> {
        let login = self.session.login().await?;
        let service = object_type.service();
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

    pub async fn list_objects(&self, object_type: Type, only: Option<&ResourcePath>) -> Listing<Type> {
        match object_type {
            Type::RouterInterface => self.router_interfaces().await,
            Type::Rule => self.rules().await,
            Type::Association => self.associations(only).await,
            Type::Attachment => self.attachments(only).await,
            Type::Member => self.members(only).await,
            _ => {
                let mut objects: Vec<_> =
                    self.owned(object_type, only).await?.into_iter().map(|(_, object)| object).collect();
                if object_type == Type::Port {
                    self.hide_controller_groups(&mut objects).await?;
                }
                Ok(objects)
            }
        }
    }

    /// The interfaces between the site's routers and the site's subnets. Each is named by its subnet's id.
    async fn router_interfaces(&self) -> Listing<Type> {
        let (routers, subnets) =
            try_join(self.owned(Type::Router, None), self.owned(Type::Subnet, None)).await?;
        let mut links = Vec::new();
        for (path, router) in &routers {
            for port in self.query(Type::Port, &[("device_id", &router.id)]).await? {
                let port: PortState = port.parse()?;
                let Some(subnet) = port.fixed_ips.first().map(|ip| ip.subnet_id.as_str()) else { continue };
                // A distributed router has a second port in the subnet, for SNAT.
                let is_interface = port.device_owner.contains("interface");
                if is_interface && subnets.iter().any(|(_, own)| own.id == subnet) {
                    let body = json!(RouterInterface { router_id: router.id.clone() });
                    links.push(self.link(Type::RouterInterface, path, subnet, subnet, body));
                }
            }
        }
        Ok(links)
    }

    async fn rules(&self) -> Listing<Type> {
        let mut links = Vec::new();
        for (path, group) in self.owned(Type::SecurityGroup, None).await? {
            for listed in inbound_rules(&group)? {
                links.push(self.link(Type::Rule, &path, &rule_name(&listed.rule), &listed.id, json!(listed)));
            }
        }
        Ok(links)
    }

    /// The static addresses that are bound to the ports of machines. Each is named like its address.
    async fn associations(&self, only: Option<&ResourcePath>) -> Listing<Type> {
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
        let mut links = Vec::new();
        for address in addresses.filter(is_static) {
            let FloatingIp { port_id } = address.parse()?;
            if let Some((path, _)) = ports.iter().find(|(_, port)| port_id.as_ref() == Some(&port.id)) {
                links.push(self.link(Type::Association, path, &address.name, &address.id, address.body));
            }
        }
        Ok(links)
    }

    /// The data volumes that are attached to the site's servers. Each attachment is named by its volume's id.
    async fn attachments(&self, only: Option<&ResourcePath>) -> Listing<Type> {
        let servers = self.owned(Type::Server, only).await?;
        let states: Vec<ServerState> =
            servers.iter().map(|(_, server)| server.parse()).collect::<Result<_, _>>()?;
        if only.is_some() && !states.iter().any(ServerState::has_data_volumes) {
            return Ok(Vec::new());
        }
        let mut links = Vec::new();
        for (_, volume) in
            self.owned(Type::Volume, None).await?.iter().filter(|(path, _)| path.kind == ResourceKind::Volume)
        {
            let users = attached_servers(volume)?;
            for (path, server) in servers.iter().filter(|(_, server)| users.contains(&server.id)) {
                let body = json!(Attachment { server_id: server.id.clone() });
                links.push(self.link(Type::Attachment, path, &volume.id, &volume.id, body));
            }
        }
        Ok(links)
    }

    async fn members(&self, only: Option<&ResourcePath>) -> Listing<Type> {
        let tag = only.map(|machine| format!("{NAME}={}", machine.name));
        let query: Vec<_> = tag.iter().map(|tag| ("tags", tag.as_str())).collect();
        let mut pools = Vec::new();
        for (_, pool) in self.owned(Type::Pool, None).await? {
            if !pool.parse::<PoolState>()?.members.is_empty() {
                pools.push(pool);
            }
        }
        Ok(try_join_all(pools.iter().map(|pool| self.members_of(pool, &query))).await?.concat())
    }

    pub async fn members_of(&self, pool: &Object, query: Query<'_>) -> Listing<Type> {
        let members = self.session.list(Service::Octavia, &members_path(&pool.id), query).await?;
        let parent = json!({ "pool_id": pool.id });
        members.into_iter().map(|body| object(Type::Member, overlay(body, &parent))).collect()
    }
}

pub fn inbound_rules(group: &Object) -> Result<Vec<RuleState>, Failure> {
    let mut rules = group.parse::<SecurityGroupState>()?.security_group_rules;
    rules.retain(|listed| listed.rule.direction == "ingress");
    Ok(rules)
}

/// The ids of the servers that a volume is attached to.
pub fn attached_servers(volume: &Object) -> Result<Vec<String>, Failure> {
    let attachments = volume.parse::<VolumeState>()?.attachments.into_iter();
    Ok(attachments.map(|attachment| attachment.server_id).filter(|id| !id.is_empty()).collect())
}
