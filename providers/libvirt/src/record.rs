//! The record in the `<metadata>` of a domain or network, and helpers for libvirt's XML.

use std::net::Ipv4Addr;

use castrum_model::names::{ClusterId, Digest, ResourcePath, Timestamp};
use castrum_provider::Failure;
use quick_xml::escape::escape;
use roxmltree::{Document, Node};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::names::Owner;

pub(crate) const NAMESPACE: &str = "urn:castrum:libvirt";

/// Proves ownership, and holds the facts that libvirt does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub cluster: ClusterId,
    pub path: ResourcePath,
    pub spec: Digest,
    pub created_at: Timestamp,
    /// False while a machine is being created or removed.
    pub complete: bool,
    /// A machine's static address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// When Castrum last powered a machine on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
}

impl Record {
    pub(crate) fn new(owner: &Owner, path: &ResourcePath, spec: Digest) -> Self {
        Self {
            cluster: owner.cluster.clone(),
            path: path.clone(),
            spec,
            created_at: castrum_provider::now(),
            complete: true,
            address: None,
            started_at: None,
        }
    }

    /// The record of any cluster in the XML of a domain or network.
    pub(crate) fn read(object: &Document<'_>) -> Option<Self> {
        let element = object.descendants().find(|node| node.has_tag_name((NAMESPACE, "resource")))?;
        serde_json::from_str(element.text()?).ok()
    }

    /// The record, if `owner` created the object. A clone has the same metadata, but another name.
    pub(crate) fn read_owned(object: &Document<'_>, owner: &Owner) -> Option<Self> {
        Self::read(object).filter(|record| {
            record.cluster == owner.cluster
                && record.path.site == owner.site
                && text(object, &["name"]) == Some(&owner.object_name(&record.path))
        })
    }

    /// The record as the text of an XML element.
    pub(crate) fn to_text(&self) -> String {
        escape(serde_json::to_string(self).expect("a record serializes to JSON")).into_owned()
    }

    pub(crate) fn to_metadata(&self) -> String {
        let text = self.to_text();
        format!(
            "<metadata><castrum:resource xmlns:castrum='{NAMESPACE}'>{text}</castrum:resource></metadata>"
        )
    }
}

/// The failure for an object that has one of this site's names, but no matching record.
pub(crate) fn not_owned(object: &str, name: &str, host: &str) -> Failure {
    Failure::not_owned(format!("the {object} `{name}` on {host} lacks this cluster's metadata"))
        .with_hint(format!("rename or delete the {object} with `virsh`"))
}

pub(crate) fn parse(xml: &str) -> Result<Document<'_>> {
    Document::parse(xml).map_err(|error| Failure::invalid(format!("libvirt returned invalid XML: {error}")))
}

/// The first element at `path` below the root element.
pub(crate) fn element<'a>(document: &'a Document<'_>, path: &[&str]) -> Option<Node<'a, 'a>> {
    path.iter().try_fold(document.root_element(), |node, name| {
        node.children().find(|child| child.has_tag_name(*name))
    })
}

pub(crate) fn text<'a>(document: &'a Document<'_>, path: &[&str]) -> Option<&'a str> {
    element(document, path)?.text()
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ResourceKind;

    use super::*;
    use crate::names::tests::owner;

    #[test]
    fn clones_and_objects_of_other_clusters_are_not_owned() {
        let ours = owner(1, "kvm");
        let record = Record::new(&ours, &ours.path(ResourceKind::Machine, "masters-1"), Digest::of(b"spec"));
        let read = |name: &str, reader: &Owner| {
            let xml = format!("<domain><name>{name}</name>{}</domain>", record.to_metadata());
            Record::read_owned(&parse(&xml).unwrap(), reader)
        };
        let name = ours.object_name(&record.path);
        assert_eq!(read(&name, &ours), Some(record.clone()));
        assert_eq!(read(&format!("{name}-clone"), &ours), None);
        assert_eq!(read(&name, &owner(2, "kvm")), None);
    }
}
