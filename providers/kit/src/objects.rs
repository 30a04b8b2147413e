//! Manages resources that consist of several cloud objects, for any API that can list, create, update and delete objects.
//!
//! A provider describes a resource in [`ObjectApi::build`], with one [`Builder::ensure`] call per object. This module finds
//! or creates each object, updates those that differ, and deletes the rest. Last, it writes a record of the spec and of
//! each object's configuration into the labels of the resource's main object. `observe` needs no spec, because it compares
//! the objects with that record. A resource without a record was interrupted and is not ready.

mod builder;
mod observe;

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};

use async_trait::async_trait;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource};
use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use builder::Builder;

use crate::cloud::{Cloud, KindListing, Resources};
use crate::json::parse_from;
use crate::labels::{Labels, Record};

/// The fields of an object that Castrum manages, by the name that messages use for them.
pub type Config = BTreeMap<&'static str, Value>;

/// The objects that the cloud listed, or the reason why it could not.
pub type Listing<T> = Result<Vec<Object<T>>, Failure>;

/// A cloud's object types. `Display` gives the singular noun for messages, such as `subnet`.
///
/// A type may also be a link without a life of its own, such as the membership of a machine in a load balancer. Its listing
/// then derives the labels with [`Site::labels`](crate::Site::labels).
pub trait ObjectType: Copy + Ord + Debug + Display + Send + Sync + 'static {
    /// Whether the cloud refuses a second object of this type with the same name or content.
    fn is_unique(self) -> bool {
        true
    }

    /// The types that a resource of `kind` may have, at most eight, in creation order. Deletion uses the reverse order.
    fn of(kind: ResourceKind) -> &'static [Self];

    /// The type of the object that gives a resource of `kind` its id and holds its record. It must have mutable labels. If
    /// a resource has several such objects, `build` must always ensure the same one first.
    fn main(kind: ResourceKind) -> Self;

    /// Whether [`ObjectApi::set_labels`] supports the type.
    fn has_mutable_labels(self) -> bool;

    /// Extracts the managed fields from a request body or from a listed object. Both must give the same result once the
    /// request is applied, so leave out or normalize everything that the cloud adds, omits, reorders or rewrites.
    fn config(self, body: &Value) -> Result<Config, Failure>;
}

/// An object as the cloud reports it.
#[derive(Debug, Clone, PartialEq)]
pub struct Object<T> {
    pub object_type: T,
    pub id: String,
    pub name: String,
    pub labels: Labels,
    pub phase: Phase,
    /// The API's JSON representation, including the fields that Castrum does not know. Read it with [`Object::parse`].
    pub body: Value,
}

impl<T: ObjectType> Object<T> {
    /// Converts the body to a struct, as [`json::parse`](crate::json::parse) does. The failure names the object.
    pub fn parse<M: DeserializeOwned>(&self) -> Result<M, Failure> {
        parse_from(&format!("the {} `{}`", self.object_type, self.name), &self.body)
    }

    /// The object's managed fields.
    fn config(&self) -> Result<Config, Failure> {
        self.object_type.config(&self.body).map_err(|failure| Failure {
            message: format!("cannot check the {} `{}`: {failure}", self.object_type, self.name),
            ..failure
        })
    }
}

/// Parses the first of `objects` that has the type; `None` if there is none.
pub fn parse_first<T: ObjectType, M: DeserializeOwned>(
    objects: &[Object<T>],
    object_type: T,
) -> Result<Option<M>, Failure> {
    objects.iter().find(|object| object.object_type == object_type).map(Object::parse).transpose()
}

/// The provisioning state of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// No operation is in progress. A stopped machine is ready too.
    Ready,
    /// The object is being created, updated or deleted.
    Busy,
    /// An operation failed. The failure has the cloud's reason, and is not retryable unless the cause is temporary.
    Failed(Failure),
}

/// An object as a resource needs it. Not `Debug`, because the body may contain user data.
pub struct DesiredObject<T> {
    pub object_type: T,
    pub name: String,
    /// For an update, these include the labels that others added to the object.
    pub labels: Labels,
    /// The JSON for the API, without name and labels.
    pub body: Value,
}

/// The calls and the mapping that one cloud contributes. Each mutating call waits until its operation is complete.
#[async_trait]
pub trait ObjectApi: Send + Sync + Sized {
    type Type: ObjectType;

    /// Lists at least the site's objects of one type, or those of the resource `only`. The caller checks ownership.
    async fn list(&self, object_type: Self::Type, only: Option<&ResourcePath>) -> Listing<Self::Type>;

    /// Creates the object with its labels in one call. Never overwrites an existing object: if the name is taken by
    /// another owner, fails with `NotOwned`, and if by this cluster, with `NotReady`.
    async fn create(&self, desired: &DesiredObject<Self::Type>) -> Result<Object<Self::Type>, Failure>;

    /// Updates the managed fields that can change. The caller reports any that still differ as immutable.
    async fn update(
        &self,
        existing: &Object<Self::Type>,
        desired: &DesiredObject<Self::Type>,
    ) -> Result<Object<Self::Type>, Failure>;

    /// Replaces all labels of the object.
    async fn set_labels(&self, object: &Object<Self::Type>, labels: &Labels) -> Result<(), Failure>;

    /// Deletes the object. Succeeds if it does not exist.
    async fn delete(&self, object: &Object<Self::Type>) -> Result<(), Failure>;

    /// Ensures each object of the requested resource with `builder`, in dependency order.
    async fn build(&self, request: &EnsureRequest, builder: &Builder<'_, Self>) -> Result<(), Failure>;

    /// Runs before the first of a resource's `objects` is deleted. Fails through
    /// [`require_unused`](crate::failure::require_unused) if other objects depend on the resource.
    async fn prepare_removal(
        &self,
        path: &ResourcePath,
        objects: &[Object<Self::Type>],
    ) -> Result<(), Failure>;

    /// Sets `machine` for a machine, and `address` for a load balancer or an address, from the resource's `objects`. The
    /// main object is among them.
    fn describe(&self, status: &mut ObservedResource, objects: &[Object<Self::Type>]) -> Result<(), Failure>;
}

/// The objects of the resource `path`, in creation order. Among duplicates, the one to keep comes first.
pub async fn objects_of<A: ObjectApi + Cloud>(api: &A, path: &ResourcePath) -> Listing<A::Type> {
    let listings = A::Type::of(path.kind).iter().map(|object_type| list_owned(api, path, *object_type));
    Ok(try_join_all(listings).await?.concat())
}

/// The object of one type that another resource depends on. Fails with `NotReady` if it does not exist.
pub async fn find<A: ObjectApi + Cloud>(
    api: &A,
    kind: ResourceKind,
    name: &str,
    object_type: A::Type,
) -> Result<Object<A::Type>, Failure> {
    let path = &api.site().path(kind, name);
    let missing =
        || Failure::not_ready(format!("waiting for `{path}`, whose {object_type} does not exist yet"));
    list_owned(api, path, object_type).await?.into_iter().next().ok_or_else(missing)
}

async fn list_owned<A: ObjectApi + Cloud>(
    api: &A,
    path: &ResourcePath,
    object_type: A::Type,
) -> Listing<A::Type> {
    let mut objects = api.list(object_type, Some(path)).await?;
    objects.retain(|object| api.site().owner(&object.name, &object.labels).as_ref() == Some(path));
    sort(&mut objects);
    Ok(objects)
}

/// Sorts objects of one type so that every process keeps the same duplicate: one with a record, or else the lowest id.
fn sort<T>(objects: &mut [Object<T>]) {
    objects.sort_by_cached_key(|object| (Record::read(&object.labels).is_none(), object.id.clone()));
}

/// Whether `object` is an instance or a data volume.
fn may_hold_data<T: ObjectType>(kind: ResourceKind, object: &Object<T>) -> bool {
    matches!(kind, ResourceKind::Machine | ResourceKind::Volume) && object.object_type == T::main(kind)
}

#[async_trait]
impl<A: ObjectApi + Cloud> Resources for A {
    async fn observe(&self) -> Vec<KindListing> {
        observe::all(self).await
    }

    async fn observe_one(&self, path: &ResourcePath) -> Result<Option<ObservedResource>, Failure> {
        observe::one(self, path).await
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<Change, Failure> {
        builder::ensure(self, request).await
    }

    async fn remove(&self, path: &ResourcePath) -> Result<bool, Failure> {
        builder::remove(self, path).await
    }
}
