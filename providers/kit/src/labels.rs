//! The labels that prove who owns an object, and that record what was applied to it.
//!
//! Castrum's values have at most 63 characters from `a-z`, `0-9` and `-`, which every cloud accepts.

use std::collections::BTreeMap;

use castrum_model::names::{Digest, ResourcePath};
use castrum_provider::CLUSTER_LABEL;

use crate::site::Site;

/// The labels, tags or metadata of a cloud object.
pub type Labels = BTreeMap<String, String>;

/// The labels that hold the three parts of the resource's path.
pub const SITE: &str = "castrum-site";
pub const KIND: &str = "castrum-kind";
pub const NAME: &str = "castrum-name";
/// The object's own name. A clone inherits the labels but has another name, which shows that Castrum did not create it.
pub const OBJECT: &str = "castrum-object";
/// The two halves of the digest of the applied spec.
const SPEC: [&str; 2] = ["castrum-spec-1", "castrum-spec-2"];
/// Digests of the applied configuration, for drift detection.
const STATE: &str = "castrum-state";

impl Site {
    /// The labels for the object `name` of the resource `path`, including the user's tags.
    pub fn labels(&self, path: &ResourcePath, name: &str) -> Labels {
        let own = [
            (CLUSTER_LABEL, self.cluster.as_str()),
            (SITE, path.site.as_str()),
            (KIND, path.kind.as_str()),
            (NAME, &path.name),
            (OBJECT, name),
        ];
        let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.settings.tags.clone().into_iter().chain(own).collect()
    }

    /// The resource of this site that the object `name` belongs to; `None` if it has another owner.
    pub fn owner(&self, name: &str, labels: &Labels) -> Option<ResourcePath> {
        let identity = [(CLUSTER_LABEL, self.cluster.as_str()), (SITE, self.name.as_str()), (OBJECT, name)];
        if !identity.iter().all(|(key, value)| labels.get(*key).is_some_and(|found| found == value)) {
            return None;
        }
        format!("{}/{}/{}", self.name, labels.get(KIND)?, labels.get(NAME)?).parse().ok()
    }
}

/// What the last complete `ensure` applied to a resource. Its main object holds the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) spec: Digest,
    pub(crate) state: String,
}

impl Record {
    pub(crate) fn read(labels: &Labels) -> Option<Self> {
        let spec = format!("{}{}", labels.get(SPEC[0])?, labels.get(SPEC[1])?).parse().ok()?;
        Some(Self { spec, state: labels.get(STATE)?.clone() })
    }

    pub(crate) fn labels(&self) -> [(String, String); 3] {
        let (first, second) = self.spec.as_str().split_at(32);
        [(SPEC[0], first), (SPEC[1], second), (STATE, &self.state)]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
    }
}
