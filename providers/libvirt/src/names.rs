//! The names of libvirt objects: `castrum-CLUSTER.SITE.RESOURCE`, followed by `.SUFFIX` for volumes.
//!
//! Volumes have no metadata, so the name is their only proof of ownership. Site names contain no dots, which makes the
//! prefix unambiguous. The extensions `.qcow2` and `.img` let the `AppArmor` helper of libvirt read disks in any directory.

use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath, SiteName};

/// The start of the names of all clusters' objects.
pub(crate) const COMMON_PREFIX: &str = "castrum-";

/// The purpose of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// The base image for the image spec with this digest. It may be incomplete.
    Base(Digest),
    /// An empty volume that marks the base image with this digest as complete and current.
    Marker(Digest),
    Data,
    Root,
    Seed,
    Console,
    /// An older part of the console log, which virtlogd numbers.
    RotatedConsole(u8),
}

impl Content {
    fn suffix(&self) -> String {
        match self {
            Self::Base(digest) => format!("base-{digest}.qcow2"),
            Self::Marker(digest) => format!("base-{digest}.complete"),
            Self::Data => "data.qcow2".to_owned(),
            Self::Root => "root.qcow2".to_owned(),
            Self::Seed => "seed.img".to_owned(),
            Self::Console => "console.log".to_owned(),
            Self::RotatedConsole(number) => format!("console.log.{number}"),
        }
    }

    fn parse(suffix: &str) -> Option<Self> {
        if let Some(number) = suffix.strip_prefix("console.log.") {
            return number.parse().ok().map(Self::RotatedConsole);
        }
        let mut candidates = vec![Self::Data, Self::Root, Self::Seed, Self::Console];
        if let Some(digest) =
            suffix.strip_prefix("base-").and_then(|rest| rest.get(..64)?.parse::<Digest>().ok())
        {
            candidates = vec![Self::Base(digest.clone()), Self::Marker(digest)];
        }
        candidates.into_iter().find(|content| content.suffix() == suffix)
    }

    fn kind(&self) -> ResourceKind {
        match self {
            Self::Base(_) | Self::Marker(_) => ResourceKind::Image,
            Self::Data => ResourceKind::Volume,
            Self::Root | Self::Seed | Self::Console | Self::RotatedConsole(_) => ResourceKind::Machine,
        }
    }
}

/// A volume of this site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnedVolume {
    pub name: String,
    /// The resource that the volume is part of.
    pub path: ResourcePath,
    pub content: Content,
}

/// The cluster and site that this provider instance manages.
#[derive(Debug, Clone)]
pub(crate) struct Owner {
    pub cluster: ClusterId,
    pub site: SiteName,
}

impl Owner {
    pub(crate) fn prefix(&self) -> String {
        format!("{COMMON_PREFIX}{}.{}.", self.cluster, self.site)
    }

    pub(crate) fn path(&self, kind: ResourceKind, name: &str) -> ResourcePath {
        ResourcePath { site: self.site.clone(), kind, name: name.to_owned() }
    }

    /// The name of a domain or network.
    pub(crate) fn object_name(&self, path: &ResourcePath) -> String {
        format!("{}{}", self.prefix(), path.name)
    }

    pub(crate) fn volume_name(&self, path: &ResourcePath, content: &Content) -> String {
        format!("{}.{}", self.object_name(path), content.suffix())
    }

    /// Returns `None` for a volume that this site did not create.
    pub(crate) fn parse_volume(&self, name: &str) -> Option<OwnedVolume> {
        let rest = name.strip_prefix(&self.prefix())?;
        let (end, content) =
            rest.match_indices('.').find_map(|(dot, _)| Some((dot, Content::parse(&rest[dot + 1..])?)))?;
        Some(OwnedVolume { name: name.to_owned(), path: self.path(content.kind(), &rest[..end]), content })
    }

    /// The id and serial number of a data volume. A virtio disk's serial number has at most 20 characters.
    pub(crate) fn serial(&self, volume: &ResourcePath) -> String {
        castrum_provider::idempotency_key(&self.cluster, volume)[..20].to_owned()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn owner(cluster: u8, site: &str) -> Owner {
        Owner { cluster: ClusterId::from_bytes([cluster; 6]), site: site.parse().unwrap() }
    }

    #[test]
    fn volume_names_round_trip() {
        let owner = owner(1, "kvm");
        let digest = Digest::of(b"image");
        for content in [
            Content::Base(digest.clone()),
            Content::Marker(digest),
            Content::Data,
            Content::Root,
            Content::Seed,
            Content::Console,
            Content::RotatedConsole(2),
        ] {
            let path = owner.path(content.kind(), "name-1.a");
            let name = owner.volume_name(&path, &content);
            assert_eq!(owner.parse_volume(&name), Some(OwnedVolume { name, path, content }));
        }
    }

    #[test]
    fn volumes_of_other_owners_and_copies_are_not_recognized() {
        let ours = owner(1, "kvm");
        let name = ours.volume_name(&ours.path(ResourceKind::Machine, "masters-1"), &Content::Root);
        assert_eq!(owner(2, "kvm").parse_volume(&name), None);
        assert_eq!(owner(1, "kv").parse_volume(&name), None);
        for copy in [format!("{name}.bak"), name.replace(".qcow2", "-clone.qcow2"), format!("old-{name}")] {
            assert_eq!(ours.parse_volume(&copy), None, "{copy}");
        }
    }
}
