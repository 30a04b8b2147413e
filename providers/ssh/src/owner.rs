//! Parses `/etc/castrum/owner`, the file that records which cluster has claimed a host.

use castrum_model::names::{ClusterId, Digest, ResourcePath, Timestamp};
use castrum_provider::{CLUSTER_LABEL, RESOURCE_LABEL};

/// A machine's label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) cluster: ClusterId,
    pub(crate) resource: ResourcePath,
    pub(crate) spec: Option<Digest>,
    pub(crate) claimed_at: Timestamp,
}

/// The state of a host's owner file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OwnerLabel {
    /// The host is unclaimed.
    None,
    /// A cluster has claimed the host.
    Claimed(Owner),
    /// The file exists but cannot be parsed.
    Unreadable,
}

impl OwnerLabel {
    /// Reads the text of the file; an empty text is no label.
    pub(crate) fn parse(text: &str) -> Self {
        if text.trim().is_empty() {
            return Self::None;
        }
        let value = |name: &str| {
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).map(str::trim)
        };
        let owner = || {
            Some(Owner {
                cluster: value(CLUSTER_LABEL)?.parse().ok()?,
                resource: value(RESOURCE_LABEL)?.parse().ok()?,
                spec: value("spec").and_then(|digest| digest.parse().ok()),
                claimed_at: Timestamp(value("claimed-at")?.parse().ok()?),
            })
        };
        owner().map_or(Self::Unreadable, Self::Claimed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_owner_file_is_reported_as_unreadable() {
        let text =
            "castrum-cluster=0123456789ab\ncastrum-resource=here/machine/masters-1\nspec=x\nclaimed-at=7\n";
        let OwnerLabel::Claimed(owner) = OwnerLabel::parse(text) else { panic!("not read") };
        assert_eq!(owner.resource.to_string(), "here/machine/masters-1");
        assert_eq!((owner.spec, owner.claimed_at), (None, Timestamp(7)));
        assert_eq!(OwnerLabel::parse("\n"), OwnerLabel::None);
        for half in ["castrum-cluster=0123456789ab\n", "claimed-at=7\n", "garbage", &text.replace("ab", "zz")]
        {
            assert_eq!(OwnerLabel::parse(half), OwnerLabel::Unreadable, "{half}");
        }
    }
}
