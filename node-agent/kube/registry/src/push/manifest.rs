//! Reads the manifests that users push.
//!
//! Every master must be able to copy a stored image, or else upgrades would wait for it. So the registry and our client
//! must find the same references in a manifest. Go matches keys regardless of case, which is why unknown keys are
//! refused. That includes `urls`, which would make nodes download from anywhere.

use std::collections::BTreeMap;

use bytes::Bytes;
use castrum_model::names::Digest;
use oci_client::manifest::{
    IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::protocol::{Failure, parse_digest};

/// Docker allows 127 layers.
const MAX_REFERENCES: usize = 256;

pub struct Manifest {
    pub bytes: Bytes,
    pub media_type: &'static str,
    /// The entries of an index, or the configuration and the layers of an image.
    pub references: Vec<Reference>,
}

pub struct Reference {
    pub digest: Digest,
    pub size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(dead_code, reason = "the unread fields are the other keys that a manifest may have")]
struct Document {
    schema_version: u8,
    media_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
    artifact_type: Option<String>,
    subject: Option<IgnoredAny>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(dead_code, reason = "the unread fields are the other keys that a descriptor may have")]
struct Descriptor {
    digest: String,
    size: u64,
    media_type: String,
    artifact_type: Option<String>,
    platform: Option<IgnoredAny>,
    data: Option<String>,
    annotations: Option<BTreeMap<String, String>>,
}

impl Manifest {
    pub fn parse(bytes: Bytes) -> Result<Self, Failure> {
        let invalid = |cause: &str| Failure::InvalidManifest(cause.to_owned());
        let document: Document =
            serde_json::from_slice(&bytes).map_err(|error| invalid(&error.to_string()))?;

        // Only OCI manifests may omit their media type.
        let (media_types, descriptors) = match (document.config, document.layers, document.manifests) {
            (Some(config), Some(mut layers), None) => {
                layers.push(config);
                ([OCI_IMAGE_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE], layers)
            }
            // A repository without a blob is missing from the registry's catalog. No command could list or delete it,
            // and the garbage collector would delete its manifests, but not their tags.
            (None, None, Some(entries)) if entries.is_empty() => return Err(invalid("the index is empty")),
            (None, None, Some(entries)) => {
                ([OCI_IMAGE_INDEX_MEDIA_TYPE, IMAGE_MANIFEST_LIST_MEDIA_TYPE], entries)
            }
            _ => return Err(invalid("it is neither an image nor an index")),
        };
        let declared = document.media_type.as_deref().unwrap_or(media_types[0]);
        let media_type = media_types.into_iter().find(|known| *known == declared);
        let media_type = media_type.ok_or_else(|| invalid("its media type does not match its content"))?;
        if descriptors.len() > MAX_REFERENCES {
            return Err(invalid(&format!("it has more than {MAX_REFERENCES} layers or entries")));
        }

        let references = descriptors.iter().map(|descriptor| {
            Ok(Reference { digest: parse_digest(&descriptor.digest)?, size: descriptor.size })
        });
        Ok(Self { bytes, media_type, references: references.collect::<Result<_, Failure>>()? })
    }

    pub fn is_index(&self) -> bool {
        [OCI_IMAGE_INDEX_MEDIA_TYPE, IMAGE_MANIFEST_LIST_MEDIA_TYPE].contains(&self.media_type)
    }

    pub fn digest(&self) -> Digest {
        Digest::of(&self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_that_two_parsers_could_read_differently_is_refused() {
        let blob = format!(r#""mediaType": "a", "size": 0, "digest": "sha256:{}""#, Digest::of(b""));
        let parse = |rest: &str| {
            Manifest::parse(format!(r#"{{"schemaVersion": 2, "config": {{{blob}}}, {rest}}}"#).into())
        };

        assert_eq!(parse(&format!(r#""layers": [{{{blob}}}]"#)).unwrap().references.len(), 2);
        for rest in [
            r#""layers": [], "Layers": []"#,
            r#""layers": [], "layers": []"#,
            r#""layers": [], "manifests": []"#,
            r#""layers": [], "annotations": {"a": 1}"#,
            r#""layers": [], "mediaType": "application/vnd.oci.image.index.v1+json""#,
            &format!(r#""layers": [{{{blob}, "urls": ["https://example.org"]}}]"#),
        ] {
            assert!(parse(rest).is_err(), "{rest}");
        }
    }

    #[test]
    fn index_needs_an_entry() {
        let entry = format!(r#"{{"mediaType": "a", "size": 0, "digest": "sha256:{}"}}"#, Digest::of(b""));
        let parse = |entries: &str| {
            Manifest::parse(format!(r#"{{"schemaVersion": 2, "manifests": [{entries}]}}"#).into())
        };

        assert!(parse(&entry).unwrap().is_index());
        assert!(parse("").is_err());
    }
}
