//! Writes the status of the Gateway API's objects, and creates the built-in class and the shared Gateway.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::api::{SYSTEM_NAMESPACE, api_of, ignore_race, merge_status};
use castrum_kube_runtime::public_agents::Address;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, PostParams};
use kube::{Api, Client, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::attachment::{
    AttachedRoute, CLASS, CONTROLLER, Gateways, Parent, Rejection, SHARED_GATEWAY, allows_http_routes,
    entry_point, listener_secrets,
};
use super::types::{GROUP, Gateway, GatewayClass, Listener};
use crate::collections::Key;
use crate::custom::{Custom, Spec};
use crate::review::{Problem, Reason, Review, Source};

type Verdict = Result<(), Rejection>;

/// The conditions of one object, listener or parent. Each keeps its time from `previous` unless its status changes.
fn conditions<const N: usize>(
    previous: &Value,
    generation: Option<i64>,
    verdicts: [(&str, Verdict); N],
) -> Value {
    let condition = |(name, verdict): (&str, Verdict)| {
        let (status, reason, message) = match &verdict {
            Ok(()) => ("True", name, ""),
            Err(Rejection { reason, message }) => ("False", *reason, message.as_str()),
        };
        let unchanged =
            items(&previous["conditions"]).find(|old| old["type"] == name && old["status"] == status);
        let time =
            unchanged.map_or_else(|| json!(Time(Timestamp::now())), |old| old["lastTransitionTime"].clone());

        json!({
            "type": name,
            "status": status,
            "reason": reason,
            "message": message,
            "observedGeneration": generation,
            "lastTransitionTime": time,
        })
    };
    verdicts.into_iter().map(condition).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Writes the fields of `status` if they differ.
async fn write<S>(api: &Api<Custom<S>>, object: &Custom<S>, status: &Value) -> Result<()>
where
    S: Spec + Clone + Default + DeserializeOwned + std::fmt::Debug,
{
    let mut fields = status.as_object().into_iter().flatten();
    if fields.all(|(key, value)| object.status[key] == *value) {
        return Ok(());
    }
    ignore_race(merge_status(api, object, status).await).context("failed to write the status")
}

pub async fn write_route(client: &Client, attached: &AttachedRoute, review: &Review) -> Result<()> {
    let route = &*attached.route;
    let (own, foreign): (Vec<_>, Vec<_>) =
        items(&route.status["parents"]).partition(|entry| entry["controllerName"] == CONTROLLER);

    let entry = |parent: &Parent| {
        let reference = json!(parent.reference);
        let previous =
            own.iter().find(|entry| entry["parentRef"] == reference).map_or(&Value::Null, |entry| entry);
        let accepted = parent.listeners.clone().and_then(|_| acceptance(review));
        let verdicts = [("Accepted", accepted), ("ResolvedRefs", resolution(review))];
        let conditions = conditions(previous, route.metadata.generation, verdicts);
        json!({ "parentRef": reference, "controllerName": CONTROLLER, "conditions": conditions })
    };
    let entries: Vec<_> = attached.parents.iter().map(entry).collect();
    // Another controller may order the entries in its own way.
    if entries.iter().eq(own) {
        return Ok(());
    }

    let parents: Vec<_> = foreign.into_iter().chain(&entries).collect();
    write(&api_of(client, route), route, &json!({ "parents": parents })).await
}

/// A route counts as accepted while any of its rules is served. Events report the others.
fn acceptance(review: &Review) -> Verdict {
    match review.problems.iter().find(|problem| problem.reason != Reason::NotAttached) {
        Some(Problem { reason, note }) if !review.is_served() => Err(Rejection::new(reason.into(), note)),
        _ => Ok(()),
    }
}

fn resolution(review: &Review) -> Verdict {
    let is_unresolved =
        |problem: &&Problem| matches!(problem.reason, Reason::MiddlewareRefused | Reason::BackendUnusable);
    let unresolved = review.problems.iter().find(is_unresolved);
    unresolved.map_or(Ok(()), |problem| Err(Rejection::new("BackendNotFound", &problem.note)))
}

/// The facts that the status of a Gateway reports.
pub struct Facts<'a> {
    pub reviews: &'a [Review],
    pub addresses: &'a [Address],
    /// By Secret.
    pub certificate_problems: &'a BTreeMap<Key, String>,
}

impl Facts<'_> {
    pub async fn write_gateway(&self, client: &Client, gateway: &Gateway) -> Result<()> {
        let listeners = &gateway.spec.listeners;
        let accepted = if listeners.iter().any(|listener| entry_point(gateway, listener).is_ok()) {
            Ok(())
        } else {
            Err(Rejection::new("ListenersNotValid", "no listener is accepted: see their conditions"))
        };

        let address = |Address { ip, hostname }: &Address| match ip {
            Some(ip) => json!({ "type": "IPAddress", "value": ip }),
            None => json!({ "type": "Hostname", "value": hostname }),
        };
        let verdicts = [("Accepted", accepted.clone()), ("Programmed", accepted)];
        let status = json!({
            // The API accepts no more.
            "addresses": self.addresses.iter().take(16).map(address).collect::<Value>(),
            "conditions": conditions(&gateway.status, gateway.metadata.generation, verdicts),
            "listeners": listeners.iter().map(|listener| self.listener(gateway, listener)).collect::<Value>(),
        });
        write(&api_of(client, gateway), gateway, &status).await
    }

    fn listener(&self, gateway: &Gateway, listener: &Listener) -> Value {
        let accepted = entry_point(gateway, listener).map(drop);
        let resolved = self.listener_resolution(gateway, listener);
        let programmed =
            accepted.clone().and(resolved.clone()).map_err(|cause| Rejection::new("Invalid", &cause.message));
        let is_usable = accepted.is_ok() && allows_http_routes(listener);

        let previous = items(&gateway.status["listeners"]).find(|old| old["name"] == listener.name);
        let verdicts = [("Accepted", accepted), ("ResolvedRefs", resolved), ("Programmed", programmed)];
        json!({
            "name": listener.name,
            "supportedKinds": if is_usable { json!([{ "group": GROUP, "kind": "HTTPRoute" }]) } else { json!([]) },
            "attachedRoutes": self.count_routes(gateway, listener),
            "conditions": conditions(previous.unwrap_or(&Value::Null), gateway.metadata.generation, verdicts),
        })
    }

    fn listener_resolution(&self, gateway: &Gateway, listener: &Listener) -> Verdict {
        if !allows_http_routes(listener) {
            return Err(Rejection::new("InvalidRouteKinds", "only HTTPRoutes are served: allow that kind"));
        }
        let problem = listener_secrets(gateway, listener)?
            .iter()
            .find_map(|secret| self.certificate_problems.get(secret));
        problem.map_or(Ok(()), |note| Err(Rejection::new("InvalidCertificateRef", note)))
    }

    fn count_routes(&self, gateway: &Gateway, listener: &Listener) -> usize {
        let key = (gateway.namespace(), gateway.name_any());
        let is_attached = |parent: &Parent| {
            parent.gateway == key
                && parent.listeners.as_ref().is_ok_and(|names| names.contains(&listener.name))
        };
        let counts = |review: &&Review| matches!(&review.source, Source::HttpRoute(route) if route.parents.iter().any(is_attached));
        self.reviews.iter().filter(counts).count()
    }
}

impl Gateways {
    /// Creates only missing objects, so an administrator can restrict the shared Gateway.
    pub async fn write_defaults(&self, client: &Client) -> Result<()> {
        if self.classes.iter().all(|class| class.name_any() != CLASS) {
            let resource = ApiResource::erase::<GatewayClass>(&());
            let class = DynamicObject::new(CLASS, &resource)
                .data(json!({ "spec": { "controllerName": CONTROLLER } }));
            ignore_race(
                Api::all_with(client.clone(), &resource).create(&PostParams::default(), &class).await,
            )?;
        }

        if !self.all.contains_key(&(Some(SYSTEM_NAMESPACE.to_owned()), SHARED_GATEWAY.to_owned())) {
            let allowed = json!({ "namespaces": { "from": "All" } });
            let listeners = json!([
                { "name": "http", "protocol": "HTTP", "port": 80, "allowedRoutes": allowed },
                { "name": "https", "protocol": "HTTPS", "port": 443, "allowedRoutes": allowed },
            ]);
            let resource = ApiResource::erase::<Gateway>(&());
            let gateway = DynamicObject::new(SHARED_GATEWAY, &resource)
                .data(json!({ "spec": { "gatewayClassName": CLASS, "listeners": listeners } }));
            let api = Api::namespaced_with(client.clone(), SYSTEM_NAMESPACE, &resource);
            ignore_race(api.create(&PostParams::default(), &gateway).await)?;
        }

        for class in self.own_classes() {
            let conditions = conditions(&class.status, class.metadata.generation, [("Accepted", Ok(()))]);
            write(&Api::all(client.clone()), class, &json!({ "conditions": conditions })).await?;
        }
        Ok(())
    }
}
