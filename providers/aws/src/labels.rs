//! The provider contract's labels as AWS tags. Objects are tagged at creation and found by their tags.

use aws_sdk_ec2::types::{ResourceType, Tag, TagSpecification};
use castrum_kit::labels::Labels;
use castrum_kit::status::StatusBuilder;
use castrum_model::names::{ClusterId, Digest, ResourcePath};
use castrum_provider::{CLUSTER_LABEL, EnsureRequest, Failure, RESOURCE_LABEL};

use crate::client::Aws;
use crate::failure::SdkResult;
use crate::list::OwnedObject;

/// The digest of the spec that was last applied. A resource's main object gets this tag last, when all work is done.
const SPEC: &str = "castrum-spec";
/// Identifies one AWS object within a resource that consists of several.
pub(crate) const PART: &str = "castrum-part";
/// The value of [`PART`] for the instance of a machine.
pub(crate) const INSTANCE: &str = "instance";
/// Records the applied configuration, for drift detection.
const STATE: &str = "castrum-state";
/// The object's own AWS ID. A copy inherits the tag but gets a new ID, which shows that Castrum did not create it.
const ID: &str = "castrum-id";
/// The value of [`ID`] from the call that creates an object until its creation is complete.
const PENDING: &str = "pending";
/// The display name in the AWS console.
pub(crate) const NAME: &str = "Name";

/// The tags of an AWS object that belongs to this cluster.
#[derive(Debug, Clone)]
pub(crate) struct OwnerTags {
    /// The resource that the object is part of.
    pub(crate) path: ResourcePath,
    tags: Labels,
}

impl OwnerTags {
    /// Parses tags. Returns `None` unless they name this cluster and a valid resource path.
    pub(crate) fn read(cluster: &ClusterId, tags: Labels) -> Option<Self> {
        let path = tags.get(RESOURCE_LABEL)?.parse().ok()?;
        (tags.get(CLUSTER_LABEL)? == cluster.as_str()).then_some(Self { path, tags })
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.tags.get(key).map(String::as_str)
    }

    pub(crate) fn spec(&self) -> Option<Digest> {
        self.get(SPEC)?.parse().ok()
    }

    pub(crate) fn state(&self) -> Option<&str> {
        self.get(STATE)
    }

    pub(crate) fn part(&self) -> &str {
        self.get(PART).unwrap_or_default()
    }

    /// Whether the creation of the object has not been completed yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.get(ID) == Some(PENDING)
    }

    /// Whether the ID tag is `id` or still pending. False for tags copied from a completed object.
    pub(crate) fn belongs_to(&self, id: &str) -> bool {
        self.is_pending() || self.get(ID) == Some(id)
    }

    /// The first of `tags` that the object lacks or has with another value.
    pub(crate) fn lacks<'a>(&self, tags: &'a Labels) -> Option<&'a String> {
        tags.iter().find(|(key, value)| self.tags.get(*key) != Some(value)).map(|(key, _)| key)
    }
}

impl Aws {
    /// The tags of one part of a resource, including the user's.
    pub(crate) fn tags(&self, path: &ResourcePath, part: &str) -> Labels {
        let cluster = &self.site.cluster;
        let own = [
            (CLUSTER_LABEL, cluster.to_string()),
            (RESOURCE_LABEL, path.to_string()),
            (PART, part.to_owned()),
            (NAME, format!("{cluster}-{}-{part}", path.name)),
        ];
        let mut tags = self.site.settings.tags.clone();
        tags.extend(self.controller_tags(part));
        tags.extend(own.map(|(key, value)| (key.to_owned(), value)));
        tags
    }

    /// The tags for a resource's main object, which mark the whole resource as up to date.
    pub(crate) fn final_tags(&self, request: &EnsureRequest, part: &str) -> Labels {
        with(self.tags(&request.path, part), SPEC, request.spec.digest().as_str())
    }

    /// Updates an object's tags, and replaces a pending ID tag with its ID. Returns whether anything changed.
    pub(crate) async fn retag<T>(&self, object: &OwnedObject<T>, tags: Labels) -> Result<bool, Failure> {
        let tags = with(tags, ID, &object.id);
        let differs = object.label.lacks(&tags).is_some();
        if differs {
            self.add_tags(vec![object.id.clone()], &tags).await?;
        }
        Ok(differs)
    }

    pub(crate) async fn add_tags(&self, ids: Vec<String>, tags: &Labels) -> Result<(), Failure> {
        let call = self.ec2.create_tags().set_resources(Some(ids)).set_tags(Some(ec2_tags(tags)));
        Box::pin(call.send()).await.classify("CreateTags")?;
        Ok(())
    }

    /// Starts the status of a resource from its main object.
    pub(crate) fn status<T>(&self, main: &OwnedObject<T>) -> StatusBuilder {
        let mut status = StatusBuilder::new(&main.label.path, &main.id, main.label.spec());
        if main.label.spec().is_some() {
            self.check_tags(&main.label, &mut status);
        } else {
            status.add_problem("its creation is not complete");
        }
        status
    }

    /// Notes an incomplete creation or a missing tag of one part.
    pub(crate) fn check_tags(&self, label: &OwnerTags, status: &mut StatusBuilder) {
        let part = label.part();
        if label.is_pending() {
            status.add_problem(format!("the creation of its {part} is not complete"));
        } else if let Some(key) = label.lacks(&self.tags(&label.path, part)) {
            status.add_problem(format!("the tag `{key}` of its {part} is missing or differs"));
        }
    }
}

fn with(mut tags: Labels, key: &str, value: &str) -> Labels {
    tags.insert(key.to_owned(), value.to_owned());
    tags
}

/// Adds the tag that records the applied configuration.
pub(crate) fn with_state(tags: Labels, state: &str) -> Labels {
    with(tags, STATE, state)
}

fn ec2_tags(tags: &Labels) -> Vec<Tag> {
    tags.iter().map(|(key, value)| Tag::builder().key(key).value(value).build()).collect()
}

pub(crate) fn from_ec2_tags(tags: &[Tag]) -> Labels {
    tags.iter().filter_map(|tag| tag.key.clone().zip(tag.value.clone())).collect()
}

/// The tag specification for tagging an object atomically at creation.
pub(crate) fn tagged(kind: ResourceType, tags: &Labels) -> TagSpecification {
    TagSpecification::builder().resource_type(kind).set_tags(Some(ec2_tags(tags))).build()
}

/// The creation tags, with the ID tag set to [`PENDING`]. [`Aws::retag`] later writes the real ID.
pub(crate) fn pending(kind: ResourceType, tags: Labels) -> TagSpecification {
    tagged(kind, &with(tags, ID, PENDING))
}
