//! Creates, updates and deletes the objects of one resource.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{Change, EnsureRequest, Failure};
use futures_util::future::try_join_all;
use serde_json::Value;

use super::observe::state;
use super::{
    DesiredObject, Listing, Object, ObjectApi, ObjectType, Phase, list_owned, may_hold_data, objects_of,
};
use crate::cloud::Cloud;
use crate::labels::Record;
use crate::status::change_of;
use crate::wait::Backoff;

/// How long a call waits for a concurrent one to delete its duplicate of an object.
const DUPLICATE_WAIT: Duration = Duration::from_secs(10);

/// Collects the objects that a resource needs. Independent objects may be ensured concurrently.
pub struct Builder<'a, A: ObjectApi> {
    api: &'a A,
    path: &'a ResourcePath,
    existing: Vec<Object<A::Type>>,
    progress: Mutex<Progress<A::Type>>,
}

struct Progress<T> {
    /// The objects that the resource needs, in their current state.
    ensured: Vec<Object<T>>,
    has_changed: bool,
}

impl<A: ObjectApi + Cloud> Builder<'_, A> {
    /// The resource's objects of one type, as they were before this call.
    pub fn existing(&self, object_type: A::Type) -> impl Iterator<Item = &Object<A::Type>> {
        self.existing.iter().filter(move |object| object.object_type == object_type)
    }

    /// Creates the object `name`, or updates it if its managed fields differ from `body`. Returns its current state.
    pub async fn ensure(
        &self,
        object_type: A::Type,
        name: &str,
        body: Value,
    ) -> Result<Object<A::Type>, Failure> {
        let existing = self.existing(object_type).find(|object| object.name == name);
        let mut labels = existing.map_or_default(|object| object.labels.clone());
        labels.extend(self.api.site().labels(self.path, name));
        let desired = DesiredObject { object_type, name: name.to_owned(), labels, body };
        let object = match existing {
            Some(object) if object.phase == Phase::Ready && difference(object, &desired)?.is_none() => {
                object.clone()
            }
            Some(object) => self.update(object, &desired).await?,
            None => self.create(&desired).await?,
        };
        self.progress().ensured.push(object.clone());
        Ok(object)
    }

    fn progress(&self) -> MutexGuard<'_, Progress<A::Type>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn create(&self, desired: &DesiredObject<A::Type>) -> Result<Object<A::Type>, Failure> {
        self.progress().has_changed = true;
        let created = match self.api.create(desired).await {
            Ok(created) => created,
            Err(failure) if failure.class.is_retryable() => return Err(failure),
            Err(failure) => {
                // Some clouds keep an object whose creation failed. If it cannot be deleted now, the next run does that.
                let objects = list_owned(self.api, self.path, desired.object_type).await.unwrap_or_default();
                let remains =
                    objects.iter().filter(|object| object.name == desired.name && has_failed(object));
                for object in remains {
                    let _ = self.api.delete(object).await;
                }
                return Err(failure);
            }
        };

        if let Phase::Failed(failure) = &created.phase {
            return Err(discard(self.api, self.path, &created, failure).await);
        }

        if desired.object_type.is_unique() { Ok(created) } else { self.resolve_race(desired, created).await }
    }

    /// A concurrent call may have created the object too. A call that sees both deletes its own unless that sorts first.
    /// A call that saw only its own keeps it, so the first one must give way too if the other does not disappear.
    async fn resolve_race(
        &self,
        desired: &DesiredObject<A::Type>,
        created: Object<A::Type>,
    ) -> Result<Object<A::Type>, Failure> {
        let mut backoff = Backoff::new();
        loop {
            let mut objects = list_owned(self.api, self.path, desired.object_type).await?;
            objects.retain(|object| object.name == desired.name);
            if objects.iter().all(|object| object.id == created.id) {
                return Ok(created);
            }

            let conflict = format!("another call is creating `{}`", self.path);
            if objects[0].id != created.id || backoff.spent() >= DUPLICATE_WAIT {
                self.api.delete(&created).await?;
                return Err(Failure::not_ready(conflict));
            }
            backoff.wait(|| conflict).await?;
        }
    }

    async fn update(
        &self,
        existing: &Object<A::Type>,
        desired: &DesiredObject<A::Type>,
    ) -> Result<Object<A::Type>, Failure> {
        self.progress().has_changed = true;
        let path = self.path;
        let updated = self.api.update(existing, desired).await?;

        let hint = match path.kind {
            ResourceKind::Machine => "run `castrum node replace` to create a new machine with the same name",
            _ => {
                "restore the previous value in the blueprint, or delete the object so that Castrum creates it again"
            }
        };
        let subject = format!("the {} `{}` of `{path}`", updated.object_type, updated.name);
        if let Phase::Failed(failure) = &updated.phase {
            return Err(Failure::invalid(format!("{subject} has failed: {failure}")).with_hint(hint));
        }
        if let Some(difference) = difference(&updated, desired)? {
            return Err(Failure::invalid(format!("cannot change {subject}: {difference}")).with_hint(hint));
        }
        Ok(updated)
    }

    /// Adds missing labels to an object, and `record` if it is the main one. Returns whether anything changed.
    async fn relabel(&self, object: &Object<A::Type>, record: Option<&Record>) -> Result<bool, Failure> {
        let mut labels = object.labels.clone();
        labels.extend(self.api.site().labels(self.path, &object.name));
        labels.extend(record.into_iter().flat_map(Record::labels));
        let differs = labels != object.labels && object.object_type.has_mutable_labels();
        if differs {
            self.api.set_labels(object, &labels).await?;
        }
        Ok(differs)
    }
}

/// Describes the first managed field in which `object` differs from `desired`.
fn difference<T: ObjectType>(
    object: &Object<T>,
    desired: &DesiredObject<T>,
) -> Result<Option<String>, Failure> {
    let actual = object.config()?;
    let desired = desired.object_type.config(&desired.body)?;
    let field = desired.keys().chain(actual.keys()).find(|field| desired.get(*field) != actual.get(*field));
    Ok(field.map(|field| {
        let [actual, desired] = [&actual, &desired].map(|config| config.get(field).unwrap_or(&Value::Null));
        format!("its {field} is {actual} instead of {desired}")
    }))
}

fn has_failed<T>(object: &Object<T>) -> bool {
    matches!(object.phase, Phase::Failed(_))
}

/// Deletes an object whose creation failed, so that the next attempt starts afresh. Returns the failure to report.
async fn discard<A: ObjectApi>(
    api: &A,
    path: &ResourcePath,
    object: &Object<A::Type>,
    failure: &Failure,
) -> Failure {
    let message = format!("failed to create the {} of `{path}`: {failure}", object.object_type);
    // If the deletion fails, the next run repeats it. The cause of the failed creation matters more.
    let _ = api.delete(object).await;
    Failure { message, ..failure.clone() }
}

/// Lists a resource's objects once the operations that an interrupted run started are complete.
async fn settled_objects<A: ObjectApi + Cloud>(api: &A, path: &ResourcePath) -> Listing<A::Type> {
    let mut backoff = Backoff::new();
    loop {
        let objects = objects_of(api, path).await?;
        let Some(busy) = objects.iter().find(|object| object.phase == Phase::Busy) else {
            return Ok(objects);
        };
        backoff
            .wait(|| format!("an operation on the {} of `{path}` is still in progress", busy.object_type))
            .await?;
    }
}

/// Fails if two objects with the same name have a record, because either may be the one in use.
fn require_unambiguous<T: ObjectType>(path: &ResourcePath, objects: &[Object<T>]) -> Result<(), Failure> {
    let complete: Vec<_> = objects.iter().filter(|object| Record::read(&object.labels).is_some()).collect();
    match complete[..] {
        [first, second, ..] if first.name == second.name => {
            Err(Failure::not_owned(format!("`{path}` exists twice, as {} and as {}", first.id, second.id))
                .with_hint("delete the one that you do not need, or remove its `castrum-cluster` label"))
        }
        _ => Ok(()),
    }
}

/// Deletes objects in the reverse order of their types, and those of one type concurrently.
async fn delete_all<A: ObjectApi>(api: &A, objects: &[Object<A::Type>]) -> Result<(), Failure> {
    for same_type in objects.chunk_by(|one, other| one.object_type == other.object_type).rev() {
        try_join_all(same_type.iter().map(|object| api.delete(object))).await?;
    }
    Ok(())
}

pub(super) async fn ensure<A: ObjectApi + Cloud>(
    api: &A,
    request: &EnsureRequest,
) -> Result<Change, Failure> {
    let path = &request.path;
    let main_type = A::Type::main(request.path.kind);
    let existing = settled_objects(api, path).await?;
    require_unambiguous(path, &existing)?;
    let is_new = !existing.iter().any(|object| object.object_type == main_type);

    // An instance or volume that failed before its record was written has never held data.
    for object in existing.iter().filter(|object| may_hold_data(path.kind, object)) {
        if let (Phase::Failed(failure), None) = (&object.phase, Record::read(&object.labels)) {
            return Err(discard(api, path, object, failure).await);
        }
    }

    let progress = Mutex::new(Progress { ensured: Vec::new(), has_changed: false });
    let builder = Builder { api, path, existing, progress };
    api.build(request, &builder).await?;
    let ensured = std::mem::take(&mut builder.progress().ensured);

    let is_needed = |object: &Object<A::Type>| {
        ensured.iter().any(|needed| (needed.object_type, &needed.id) == (object.object_type, &object.id))
    };
    let surplus: Vec<_> = builder.existing.iter().filter(|object| !is_needed(object)).cloned().collect();
    delete_all(api, &surplus).await?;

    let main = ensured.iter().find(|object| object.object_type == main_type);
    let main =
        main.ok_or_else(|| Failure::invalid(format!("the provider built no {main_type} for `{path}`")))?;
    let others = ensured.iter().filter(|object| !std::ptr::eq(*object, main));
    let mut has_changed =
        try_join_all(others.map(|object| builder.relabel(object, None))).await?.contains(&true);

    // Write the record last: it marks the whole resource as up to date.
    let record = Record { spec: request.spec.digest(), state: state(api.site(), path.kind, &ensured)? };
    has_changed |= builder.relabel(main, Some(&record)).await?;
    has_changed |= builder.progress().has_changed || !surplus.is_empty();
    Ok(change_of(is_new, has_changed))
}

pub(super) async fn remove<A: ObjectApi + Cloud>(api: &A, path: &ResourcePath) -> Result<bool, Failure> {
    let is_leftover = path.kind == ResourceKind::Leftover;
    let path =
        &ResourcePath { kind: if is_leftover { ResourceKind::Machine } else { path.kind }, ..path.clone() };
    let objects = settled_objects(api, path).await?;
    // The objects are no longer leftovers once a new instance uses them.
    if objects.is_empty() || is_leftover && objects.iter().any(|object| may_hold_data(path.kind, object)) {
        return Ok(false);
    }
    require_unambiguous(path, &objects)?;
    api.prepare_removal(path, &objects).await?;
    delete_all(api, &objects).await?;
    Ok(true)
}
