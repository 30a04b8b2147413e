//! The provider contract's labels as AWS tags. Objects are tagged at creation and found by their tags.

use std::collections::BTreeMap;

use aws_sdk_ec2::types::{ResourceType, Tag, TagSpecification};
use castrum_model::names::{ClusterId, Digest, ResourcePath};
use castrum_provider::{CLUSTER_LABEL, RESOURCE_LABEL};

/// The tag for the digest of the spec that was last applied to a resource.
const SPEC: &str = "castrum-spec";
/// The tag that identifies one AWS object within a resource that consists of several.
const PART: &str = "castrum-part";
/// The tag that records the applied configuration, for drift detection.
const STATE: &str = "castrum-state";
/// The tag for the object's own AWS ID. A copy inherits the tag but gets a new ID, which shows that Castrum did not create it.
const ID: &str = "castrum-id";
/// The value of [`ID`] from the call that creates a resource until the end of its `ensure`.
const PENDING: &str = "pending";
/// The display name in the AWS console.
const NAME: &str = "Name";

pub(crate) type Tags = BTreeMap<&'static str, String>;

/// The parsed tags of an AWS object that belongs to this cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnerTags {
    /// The resource that the object is part of.
    pub(crate) path: ResourcePath,
    pub(crate) spec: Option<Digest>,
    /// The applied configuration, for drift detection.
    pub(crate) state: Option<String>,
    part: Option<String>,
    name: Option<String>,
    id: Option<String>,
}

/// The value of the `Name` tag.
fn name(cluster: &ClusterId, path: &ResourcePath) -> String {
    format!("{cluster}-{}-{}", path.kind, path.name)
}

/// The tags of the `part` of a resource.
pub(crate) fn tags(cluster: &ClusterId, path: &ResourcePath, spec: &Digest, part: &str) -> Tags {
    BTreeMap::from([
        (CLUSTER_LABEL, cluster.to_string()),
        (RESOURCE_LABEL, path.to_string()),
        (SPEC, spec.to_string()),
        (PART, part.to_owned()),
        (NAME, name(cluster, path)),
    ])
}

/// Adds the tag that records the applied configuration.
pub(crate) fn with_state(mut tags: Tags, state: &str) -> Tags {
    tags.insert(STATE, state.to_owned());
    tags
}

pub(crate) fn with_id(mut tags: Tags, id: &str) -> Tags {
    tags.insert(ID, id.to_owned());
    tags
}

impl OwnerTags {
    /// Whether the creation of the resource has not been completed yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.id.as_deref() == Some(PENDING)
    }

    /// Whether the ID tag is `id` or still pending. False for tags copied from a completed object.
    pub(crate) fn belongs_to(&self, id: &str) -> bool {
        self.is_pending() || self.id.as_deref() == Some(id)
    }

    /// Parses tags. Returns `None` unless they name this cluster and a valid resource path.
    pub(crate) fn read<'a>(
        cluster: &ClusterId,
        tags: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Option<Self> {
        let tags: BTreeMap<&str, &str> = tags.collect();
        let owned = |key: &str| tags.get(key).map(|text| (*text).to_owned());
        if tags.get(CLUSTER_LABEL) != Some(&cluster.as_str()) {
            return None;
        }
        Some(Self {
            path: tags.get(RESOURCE_LABEL)?.parse().ok()?,
            spec: tags.get(SPEC).and_then(|text| text.parse().ok()),
            state: owned(STATE),
            part: owned(PART),
            name: owned(NAME),
            id: owned(ID),
        })
    }

    /// Whether the object has each spec, state, part and name tag that `tags` contains.
    pub(crate) fn matches(&self, tags: &Tags) -> bool {
        let actual = [
            (SPEC, self.spec.as_ref().map(ToString::to_string)),
            (STATE, self.state.clone()),
            (PART, self.part.clone()),
            (NAME, self.name.clone()),
        ];
        actual.iter().all(|(key, value)| tags.get(key).is_none_or(|desired| Some(desired) == value.as_ref()))
    }

    /// Describes an incomplete creation or a manual change that is evident from the tags alone.
    pub(crate) fn drift(&self, cluster: &ClusterId) -> Option<&'static str> {
        match (&self.name, &self.spec) {
            _ if self.is_pending() => Some("its creation is not complete"),
            (Some(found), Some(_)) if *found == name(cluster, &self.path) => None,
            (_, None) => Some("its `castrum-spec` tag is missing"),
            _ => Some("its `Name` tag was changed"),
        }
    }
}

pub(crate) fn ec2_tags(tags: &Tags) -> Vec<Tag> {
    tags.iter().map(|(key, value)| Tag::builder().key(*key).value(value).build()).collect()
}

/// The tag specification for tagging an object atomically at creation.
pub(crate) fn tagged(kind: ResourceType, tags: &Tags) -> TagSpecification {
    TagSpecification::builder().resource_type(kind).set_tags(Some(ec2_tags(tags))).build()
}

/// The creation tags, with the ID tag set to [`PENDING`]. `AwsProvider::retag` later writes the real ID.
pub(crate) fn pending(kind: ResourceType, tags: &Tags) -> TagSpecification {
    tagged(kind, &with_id(tags.clone(), PENDING))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> ClusterId {
        ClusterId::from_bytes([7; 6])
    }

    fn label(tags: &Tags) -> Option<OwnerTags> {
        OwnerTags::read(&cluster(), tags.iter().map(|(key, value)| (*key, value.as_str())))
    }

    fn sample_tags() -> Tags {
        let path = "here/network/nodes".parse().expect("a path");
        tags(&cluster(), &path, &Digest::of(b"spec"), "vpc")
    }

    #[test]
    fn tags_round_trip() {
        let label = label(&sample_tags()).expect("ours");
        assert_eq!(
            (label.path.to_string().as_str(), label.spec.clone()),
            ("here/network/nodes", Some(Digest::of(b"spec")))
        );
        assert!(label.matches(&sample_tags()));
        assert_eq!(label.drift(&cluster()), None);
        assert!(!label.matches(&with_state(sample_tags(), "x")));
    }

    #[test]
    fn tags_of_another_cluster_or_with_an_invalid_path_are_ignored() {
        for (key, value) in [(CLUSTER_LABEL, "080808080808"), (RESOURCE_LABEL, "nodes")] {
            let mut tags = sample_tags();
            tags.insert(key, value.to_owned());
            assert_eq!(label(&tags), None, "{key}={value}");
            tags.remove(key);
            assert_eq!(label(&tags), None, "without {key}");
        }
    }

    #[test]
    fn changed_tag_is_reported_as_drift() {
        let mut changed = sample_tags();
        changed.insert(NAME, "mine".to_owned());
        let read = label(&changed).expect("ours");
        assert!(read.drift(&cluster()).is_some_and(|text| text.contains("`Name`")));
        assert!(!read.matches(&sample_tags()));
        changed.remove(SPEC);
        assert!(
            label(&changed)
                .expect("ours")
                .drift(&cluster())
                .is_some_and(|text| text.contains("castrum-spec"))
        );
    }
}
