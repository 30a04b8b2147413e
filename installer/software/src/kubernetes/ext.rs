//! Additions to `kube`: paged lists, calls for which a missing object is no error, and tolerant decoding.
//!
//! Use [`ApiExt`] for every object that a tenant or a kubelet can write. The methods of [`Api`] fail on a date that the
//! API server accepts but `jiff` does not, and any user can put such a date into `managedFields`.

use castrum_kube_api::tolerant;
use castrum_state::text::clean;
use k8s_openapi::NamespaceResourceScope;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GetParams, ListParams, Patch, PatchParams};
use kube::core::{Request, request};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::connection::ResponseLimit;
use crate::{Error, ErrorKind};

/// Only the metadata of an object. An `Api<Meta<K>>` transfers nothing else.
pub type Meta<K> = kube::api::PartialObjectMeta<K>;

const PAGE_SIZE: u32 = 500;
/// A tenant's object can have 1.5 MiB, so a page that is larger than this is read again with fewer items.
const MAX_PAGE_BYTES: usize = 8 << 20;

pub trait ClientExt {
    /// A cluster-scoped kind, or a kind in all namespaces.
    fn all<K: Resource<DynamicType = ()>>(&self) -> Api<K>;

    fn within<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(
        &self,
        namespace: &str,
    ) -> Api<K>;
}

impl ClientExt for Client {
    fn all<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.clone())
    }

    fn within<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(
        &self,
        namespace: &str,
    ) -> Api<K> {
        Api::namespaced(self.clone(), namespace)
    }
}

/// Borrows from an object's metadata.
pub trait ObjectExt: Resource {
    fn name(&self) -> &str {
        self.meta().name.as_deref().unwrap_or_default()
    }

    /// Empty for a cluster-scoped object.
    fn namespace_name(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.meta().labels.as_ref()?.get(key).map(String::as_str)
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.meta().annotations.as_ref()?.get(key).map(String::as_str)
    }

    fn is_terminating(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }
}

impl<K: Resource> ObjectExt for K {}

#[expect(async_fn_in_trait, reason = "there is one implementation, and no caller is generic over the trait")]
pub trait ApiExt<K> {
    /// Reads all pages. Empty if the API does not serve the kind. Skips a namespaced object that cannot be decoded,
    /// except a claim or a Secret.
    async fn list_with(&self, params: ListParams) -> Result<Vec<K>, Error> {
        self.list_trimmed(params, |_| {}).await
    }

    /// Like [`Self::list_with`], and calls `trim` on each object as it arrives.
    async fn list_trimmed(&self, params: ListParams, trim: fn(&mut K)) -> Result<Vec<K>, Error>;

    async fn list_all(&self) -> Result<Vec<K>, Error> {
        self.list_with(ListParams::default()).await
    }

    async fn list_labeled(&self, selector: &str) -> Result<Vec<K>, Error> {
        self.list_with(ListParams::default().labels(selector)).await
    }

    async fn find(&self, name: &str) -> Result<Option<K>, Error>;

    /// Returns the patched object, or `None` if it does not exist.
    async fn patch_opt(
        &self,
        name: &str,
        params: &PatchParams,
        patch: Patch<&Value>,
    ) -> Result<Option<K>, Error>;

    /// Sends a JSON merge patch (RFC 7386). Succeeds if the object does not exist.
    async fn merge(&self, name: &str, patch: &Value) -> Result<(), Error> {
        self.patch_opt(name, &PatchParams::default(), Patch::Merge(patch)).await.map(drop)
    }

    /// Server-side apply, which takes over conflicting fields. Returns `None` if the namespace does not exist.
    async fn apply(&self, name: &str, manager: &str, object: &Value) -> Result<Option<K>, Error> {
        self.patch_opt(name, &PatchParams::apply(manager).force(), Patch::Apply(object)).await
    }

    /// Succeeds if the object does not exist. Does not wait for its dependents, even if an earlier deletion asked for that.
    async fn remove(&self, name: &str) -> Result<(), Error>;
}

impl<K: Resource + Clone + DeserializeOwned> ApiExt<K> for Api<K> {
    async fn list_trimmed(&self, params: ListParams, trim: fn(&mut K)) -> Result<Vec<K>, Error> {
        let (client, collection) = parts(self);
        // A missing claim would let its volume be deleted, and Helm would still read a record that we have missed.
        let must_be_complete =
            ["/persistentvolumeclaims", "/secrets"].iter().any(|kind| self.resource_url().ends_with(kind));

        let mut objects = Vec::new();
        let mut accept = |item: Value| {
            let is_namespaced = item["metadata"]["namespace"].is_string();
            match decode(item) {
                Ok(mut object) => {
                    trim(&mut object);
                    objects.push(object);
                }
                Err(error) if is_namespaced && !must_be_complete => tracing::warn!("{error}, and is ignored"),
                // A volume or a Node must never seem to be gone.
                Err(error) => return Err(error),
            }
            Ok(())
        };
        read_pages(&client, &collection, params, K::metadata_api(), &mut accept).await?;
        Ok(objects)
    }

    async fn find(&self, name: &str) -> Result<Option<K>, Error> {
        let (client, collection) = parts(self);
        let get = if K::metadata_api() { Request::get_metadata } else { Request::get };
        // `kube` refuses a name that no object can have, such as `a/b` in a tenant's reference.
        let Ok(request) = get(&collection, name, &GetParams::default()) else { return Ok(None) };
        send(&client, Ok(request)).await?.map(decode).transpose()
    }

    async fn patch_opt(
        &self,
        name: &str,
        params: &PatchParams,
        patch: Patch<&Value>,
    ) -> Result<Option<K>, Error> {
        let (client, collection) = parts(self);
        send(&client, collection.patch(name, params, &patch)).await?.map(decode).transpose()
    }

    async fn remove(&self, name: &str) -> Result<(), Error> {
        let (client, collection) = parts(self);
        send(&client, collection.delete(name, &DeleteParams::background())).await.map(drop)
    }
}

/// A kind as a value.
pub fn resource<K: Resource<DynamicType = ()>>() -> ApiResource {
    ApiResource::erase::<K>(&())
}

/// The objects of a kind in all namespaces, in the form of a manifest, for code that compares the two.
pub async fn list_json(
    client: &Client,
    resource: &ApiResource,
    params: ListParams,
) -> Result<Vec<Value>, Error> {
    let collection = Request::new(DynamicObject::url_path(resource, None));
    let mut objects = Vec::new();
    let mut accept = |item| {
        objects.push(item);
        Ok(())
    };
    read_pages(client, &collection, params, false, &mut accept).await?;

    // The items of a list have no kind.
    for object in objects.iter_mut().filter_map(Value::as_object_mut) {
        object.insert("kind".to_owned(), resource.kind.as_str().into());
    }
    Ok(objects)
}

/// Erases the kind, so that the code that sends requests is compiled only once.
fn parts<K: Resource + Clone>(api: &Api<K>) -> (Client, Request) {
    (api.clone().into_client(), Request::new(api.resource_url()))
}

/// Encodes a segment of a path. Not for the names and namespaces that `kube` takes, which it encodes itself.
pub(super) fn escape(name: &str) -> String {
    form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>().replace('+', "%20")
}

/// Passes on each item as it arrives, because its JSON takes several times the memory of its type.
async fn read_pages(
    client: &Client,
    collection: &Request,
    mut params: ListParams,
    only_metadata: bool,
    accept: &mut dyn FnMut(Value) -> Result<(), Error>,
) -> Result<(), Error> {
    let list = if only_metadata { Request::list_metadata } else { Request::list };
    let mut limit = PAGE_SIZE;

    loop {
        params.limit = Some(limit);
        let mut request = list(collection, &params).map_err(kube::Error::BuildRequest)?;
        if limit > 1 {
            request.extensions_mut().insert(ResponseLimit(MAX_PAGE_BYTES));
        }
        let text = client.request_text(request).await;
        if text.as_ref().is_err_and(ResponseLimit::has_caused) {
            limit = limit.div_ceil(8);
            continue;
        }
        let Some(text) = optional(text)? else { return Ok(()) };
        if text.len() < MAX_PAGE_BYTES / 4 {
            limit = PAGE_SIZE.min(limit * 2);
        }

        let mut page: Value = serde_json::from_str(&text).map_err(kube::Error::SerdeError)?;
        if let Some(Value::Array(items)) = page.get_mut("items") {
            items.drain(..).try_for_each(&mut *accept)?;
        }
        match page["metadata"]["continue"].as_str() {
            None | Some("") => return Ok(()),
            Some(token) => params.continue_token = Some(token.to_owned()),
        }
    }
}

/// Returns `None` for the status 404.
pub(super) async fn send(
    client: &Client,
    request: Result<http::Request<Vec<u8>>, request::Error>,
) -> Result<Option<Value>, Error> {
    let request = request.map_err(kube::Error::BuildRequest)?;
    optional(client.request::<Value>(request).await)
}

/// Turns the status 404 into `None`. Unlike [`Api::get_opt`], this also covers a kind that the API does not serve.
pub fn optional<T>(result: kube::Result<T>) -> Result<Option<T>, Error> {
    match result {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Converts an object from the API to its type. The error quotes no value, because the object may be a Secret.
pub fn decode<K: DeserializeOwned>(mut object: Value) -> Result<K, Error> {
    tolerant::decode(&mut object).map_err(|_| undecodable(&object["metadata"]))
}

fn undecodable(metadata: &Value) -> Error {
    let name: Vec<&str> = ["namespace", "name"].iter().filter_map(|key| metadata[*key].as_str()).collect();
    Error::new(
        ErrorKind::Api,
        format!("the Kubernetes object {} has an unexpected form", clean(&name.join("/"))),
    )
}
