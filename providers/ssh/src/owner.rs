//! Parses `/etc/castrum/owner`, the file that records which cluster has claimed a host.

use castrum_model::names::{ClusterId, Digest, ResourcePath, Timestamp};
use castrum_provider::{CLUSTER_LABEL, RESOURCE_LABEL};

/// The content of an owner file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) cluster: ClusterId,
    pub(crate) resource: ResourcePath,
    pub(crate) spec: Option<Digest>,
    pub(crate) claimed_at: Timestamp,
}

impl Owner {
    /// Parses an owner file. Returns `None` if the text is empty, incomplete or invalid.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let value = |name: &str| {
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).map(str::trim)
        };
        Some(Self {
            cluster: value(CLUSTER_LABEL)?.parse().ok()?,
            resource: value(RESOURCE_LABEL)?.parse().ok()?,
            spec: value("spec").and_then(|digest| digest.parse().ok()),
            claimed_at: Timestamp(value("claimed-at")?.parse().ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_owner_file_is_parsed() {
        let text =
            "castrum-cluster=0123456789ab\ncastrum-resource=here/machine/masters-1\nspec=x\nclaimed-at=7\n";
        let owner = Owner::parse(text).expect("a complete owner file");
        assert_eq!(owner.resource.to_string(), "here/machine/masters-1");
        assert_eq!((owner.spec, owner.claimed_at), (None, Timestamp(7)));
        assert_eq!(Owner::parse("\n"), None);
        for incomplete in
            ["castrum-cluster=0123456789ab\n", "claimed-at=7\n", "garbage", &text.replace("ab", "zz")]
        {
            assert_eq!(Owner::parse(incomplete), None, "{incomplete}");
        }
    }
}
