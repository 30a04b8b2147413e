//! Names the pods, claims and snapshots that exist in a tenant's namespace during one operation.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use castrum_kube_api::claims::{TEMPORARY_LABEL, TEMPORARY_PREFIX, is_temporary};
use castrum_model::names::Digest;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use tokio::sync::Notify;

#[derive(Default)]
pub struct TemporaryNames {
    reserved: RefCell<BTreeSet<String>>,
    count: Cell<u64>,
    pub released: Notify,
}

/// Protects the objects with this name from the garbage collection.
pub struct TemporaryName {
    names: Rc<TemporaryNames>,
    name: String,
}

impl TemporaryNames {
    pub fn reserve(self: &Rc<Self>) -> TemporaryName {
        self.count.set(self.count.get() + 1);
        let digest = Digest::of_json(&(castrum_backup::now(), self.count.get()));
        let name = format!("{TEMPORARY_PREFIX}{}", digest.short());

        self.reserved.borrow_mut().insert(name.clone());
        TemporaryName { names: Rc::clone(self), name }
    }

    pub fn is_garbage(&self, object: &impl ResourceExt) -> bool {
        is_temporary(object) && !self.reserved.borrow().contains(&object.name_any())
    }

    /// Starts a garbage collection.
    pub fn collect_soon(&self) {
        self.released.notify_one();
    }
}

impl TemporaryName {
    pub fn as_str(&self) -> &str {
        &self.name
    }

    pub fn metadata(&self) -> ObjectMeta {
        let labels = Some([(TEMPORARY_LABEL.to_owned(), "true".to_owned())].into());
        ObjectMeta { name: Some(self.name.clone()), labels, ..ObjectMeta::default() }
    }
}

impl Drop for TemporaryName {
    fn drop(&mut self) {
        self.names.reserved.borrow_mut().remove(&self.name);
        self.names.collect_soon();
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolumeClaim;

    use super::*;

    #[test]
    fn only_own_objects_of_ended_operations_are_garbage() {
        let names = Rc::new(TemporaryNames::default());
        let name = names.reserve();
        let mut claim =
            PersistentVolumeClaim { metadata: name.metadata(), ..PersistentVolumeClaim::default() };
        assert!(!names.is_garbage(&claim));

        drop(name);
        assert!(names.is_garbage(&claim));

        claim.metadata.name = Some("data".to_owned());
        assert!(!names.is_garbage(&claim));
    }
}
