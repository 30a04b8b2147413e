//! Serves lists and watches as the API does (<https://kubernetes.io/docs/reference/using-api/api-concepts/>).
//!
//! A resource version is a hash of the content, so all masters with the same view agree on it.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::{Arc, Mutex};

use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use castrum_kube_runtime::server;
use http::{StatusCode, Uri};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::api::ObjectMeta;
use kube::core::{ApiResource, DynamicObject, TypeMeta};
use kube::{Resource, ResourceExt};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::watch;

/// The number of recently listed versions from which a watch can start. Any other client must list again.
const LISTED_VERSIONS: usize = 4;

/// A namespace and a name.
pub type Key = (Option<String>, String);

pub fn hash(content: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(content)
}

/// The name under which Traefik sees a namespace. Traefik joins namespaces and names with dashes, and merges dashes
/// in a row. So `shop/prod-web` would replace `shop-prod/web`.
pub fn shown_namespace(namespace: &str) -> String {
    if namespace.contains("--") {
        format!("{:016x}-{namespace}", hash(namespace))
    } else {
        format!("{}-{namespace}", namespace.len())
    }
}

#[derive(Clone)]
pub struct Item {
    pub key: Key,
    version: u64,
    json: Arc<RawValue>,
}

impl PartialEq for Item {
    fn eq(&self, other: &Self) -> bool {
        self.version == other.version
    }
}

impl Item {
    pub fn new<K: Resource + Clone + Serialize>(object: &K) -> Option<Self> {
        let key = (object.namespace(), object.name_any());
        let mut object = object.clone();
        object.meta_mut().namespace = object.namespace().as_deref().map(shown_namespace);
        object.meta_mut().resource_version = None;
        let version = hash(serde_json::to_vec(&object).ok()?);
        object.meta_mut().resource_version = Some(version.to_string());
        Some(Self { key, version, json: to_raw_value(&object).ok()?.into() })
    }
}

#[derive(Serialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
enum Event<'a> {
    Added(&'a RawValue),
    Modified(&'a RawValue),
    Deleted(&'a RawValue),
}

#[derive(Serialize)]
struct List<'a> {
    #[serde(flatten)]
    kind: &'a TypeMeta,
    metadata: ListMeta,
    items: Vec<&'a RawValue>,
}

#[derive(Default)]
struct Snapshot {
    version: String,
    items: BTreeMap<Key, Item>,
}

impl Snapshot {
    /// The watch events that lead from `old` to this snapshot, one per line.
    fn events_since(&self, old: &Self) -> serde_json::Result<String> {
        let changed = self.items.values().filter_map(|item| match old.items.get(&item.key) {
            None => Some(Event::Added(&item.json)),
            Some(previous) => (previous != item).then(|| Event::Modified(&item.json)),
        });
        let deleted = old.items.values().filter(|item| !self.items.contains_key(&item.key));
        let events = changed.chain(deleted.map(|item| Event::Deleted(&item.json)));
        events.map(|event| Ok(serde_json::to_string(&event)? + "\n")).collect()
    }
}

#[derive(Default)]
struct Collection {
    kind: TypeMeta,
    current: watch::Sender<Arc<Snapshot>>,
    listed: VecDeque<Arc<Snapshot>>,
}

impl Collection {
    fn list(&mut self) -> Response {
        let snapshot = self.current.borrow().clone();
        self.listed.push_front(Arc::clone(&snapshot));
        self.listed.truncate(LISTED_VERSIONS);

        let list = List {
            kind: &self.kind,
            metadata: ListMeta { resource_version: Some(snapshot.version.clone()), ..ListMeta::default() },
            items: snapshot.items.values().map(|item| &*item.json).collect(),
        };
        Json(list).into_response()
    }

    fn watch(&self, version: &str) -> Response {
        let current = self.current.borrow().clone();
        let Some(mut sent) =
            self.listed.iter().chain([&current]).find(|known| known.version == version).cloned()
        else {
            return StatusCode::GONE.into_response();
        };
        server::stream_changes(self.current.subscribe(), move |current| {
            let previous = std::mem::replace(&mut sent, Arc::clone(current));
            current.events_since(&previous)
        })
    }
}

/// The collections by URL path.
#[derive(Default)]
pub struct Collections(Mutex<BTreeMap<String, Collection>>);

impl Collections {
    /// Replaces all objects of the kind `K`.
    pub fn publish<K: Resource<DynamicType = ()>>(&self, items: impl IntoIterator<Item = Item>) {
        self.publish_as(&ApiResource::erase::<K>(&()), items);
    }

    pub fn publish_as(&self, resource: &ApiResource, items: impl IntoIterator<Item = Item>) {
        let items: BTreeMap<_, _> = items.into_iter().map(|item| (item.key.clone(), item)).collect();
        let version = hash(items.values().map(|item| item.version).collect::<Vec<_>>()).to_string();

        let mut collections = self.0.lock().expect("no thread panics");
        let collection = collections.entry(DynamicObject::url_path(resource, None)).or_default();
        collection.kind =
            TypeMeta { api_version: resource.api_version.clone(), kind: format!("{}List", resource.kind) };
        if collection.current.borrow().version != version {
            collection.current.send_replace(Arc::new(Snapshot { version, items }));
        }
    }

    /// The paths depend on the published kinds, so one handler serves them all.
    pub fn router(self: &Arc<Self>) -> Router {
        let respond =
            async |State(this): State<Arc<Self>>, uri: Uri, Query(query)| this.respond(uri.path(), &query);
        Router::new().fallback(respond).with_state(Arc::clone(self))
    }

    /// Ignores selectors and page sizes.
    fn respond(&self, path: &str, query: &BTreeMap<String, String>) -> Response {
        let mut collections = self.0.lock().expect("no thread panics");
        if collections.is_empty() {
            return StatusCode::SERVICE_UNAVAILABLE.into_response();
        }
        if path == "/readyz" {
            return StatusCode::OK.into_response();
        }
        let Some(collection) = collections.get_mut(path) else {
            return StatusCode::FORBIDDEN.into_response();
        };

        if query.contains_key("sendInitialEvents") {
            // An API server without streaming lists answers the same, and the client then sends a plain list request.
            StatusCode::UNPROCESSABLE_ENTITY.into_response()
        } else if query.contains_key("watch") {
            collection.watch(query.get("resourceVersion").map_or("", String::as_str))
        } else {
            collection.list()
        }
    }
}

pub fn identity(object: &impl ResourceExt) -> ObjectMeta {
    ObjectMeta { name: Some(object.name_any()), namespace: object.namespace(), ..ObjectMeta::default() }
}

#[cfg(test)]
mod tests {
    use anyhow::Result;
    use castrum_kube_runtime::api::from_yaml;
    use k8s_openapi::api::core::v1::Service;
    use kube::api::{ObjectList, WatchEvent};
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn watch_has_the_changes_since_its_list() {
        let collections = Arc::new(Collections::default());
        let publish = |services: &[(&str, &str)]| {
            let service = |(name, uid): &(&str, &str)| {
                from_yaml::<Service>(&format!("metadata: {{name: {name}, uid: {uid}}}"))
            };
            collections.publish::<Service>(services.iter().filter_map(|entry| Item::new(&service(entry))));
        };
        let get = async |uri: &str| {
            let request = http::Request::get(uri).body(String::new()).unwrap();
            let response = collections.router().oneshot(request).await.unwrap();
            reqwest::Response::from(response.map(|body| reqwest::Body::wrap_stream(body.into_data_stream())))
        };

        publish(&[("changed", "a"), ("deleted", "a"), ("same", "a")]);
        let list: ObjectList<Service> = get("/api/v1/services").await.json().await.unwrap();
        assert_eq!(list.items.len(), 3);
        publish(&[("added", "a"), ("changed", "b"), ("same", "a")]);

        let version = list.metadata.resource_version.unwrap();
        let lines = get(&format!("/api/v1/services?watch=true&resourceVersion={version}"))
            .await
            .chunk()
            .await
            .unwrap()
            .unwrap();
        let events: Vec<WatchEvent<Service>> =
            serde_json::Deserializer::from_slice(&lines).into_iter().map(Result::unwrap).collect();
        let [WatchEvent::Added(added), WatchEvent::Modified(changed), WatchEvent::Deleted(deleted)] =
            &events[..]
        else {
            panic!("{events:?}")
        };
        assert_eq!([added, changed, deleted].map(Service::name_any), ["added", "changed", "deleted"]);

        assert_eq!(get("/api/v1/services?watch=true&resourceVersion=1").await.status(), StatusCode::GONE);
        assert_eq!(get("/api/v1/pods").await.status(), StatusCode::FORBIDDEN);
    }
}
