//! Typed identifiers, so that a node name cannot be passed where a component name is expected.
//!
//! Names are DNS labels (RFC 1123, section 2.1) of at most 40 characters that begin with a letter, so they
//! are valid as host names, unit names and cloud labels without escaping.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// A string is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid {kind}: {rule}")]
pub struct NameError {
    kind: &'static str,
    text: String,
    rule: &'static str,
}

impl NameError {
    fn new(kind: &'static str, text: &str, rule: &'static str) -> Self {
        Self { kind, text: text.chars().take(80).collect(), rule }
    }
}

/// The rule for names, as error messages state it.
pub const LABEL_RULE: &str =
    "use 1 to 40 of a-z, 0-9 and `-`, beginning with a letter and not ending with `-`";

/// The rule for names, as a regular expression.
pub const LABEL_PATTERN: &str = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$";

/// Whether `text` matches [`LABEL_PATTERN`].
pub fn is_label(text: &str) -> bool {
    let bytes = text.as_bytes();
    (1..=40).contains(&bytes.len())
        && bytes[0].is_ascii_lowercase()
        && bytes[bytes.len() - 1] != b'-'
        && bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-')
}

/// Implements `Debug` and the `String` conversions that serde needs, from a type's `Display` and `FromStr`.
macro_rules! text_type {
    ($type:ident) => {
        impl TryFrom<String> for $type {
            type Error = <Self as FromStr>::Err;
            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> String {
                value.to_string()
            }
        }

        impl schemars::JsonSchema for $type {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                generator.subschema_for::<String>()
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($type))
            }
        }
    };
}
pub(crate) use text_type;

/// Defines a string type whose values pass `$is_valid`, or by default match [`LABEL_PATTERN`]. Clones share the
/// allocation, because every status, step and wait holds names.
macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $kind:literal) => {
        name!($(#[$doc])* $type, $kind, is_label, LABEL_RULE);

        impl Borrow<str> for $type {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
    ($(#[$doc:meta])* $type:ident, $kind:literal, $is_valid:path, $rule:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, derive_more::Display)]
        #[serde(try_from = "String")]
        pub struct $type(Arc<str>);

        impl Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl $type {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $type {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                if $is_valid(text) { Ok(Self(text.into())) } else { Err(NameError::new($kind, text, $rule)) }
            }
        }

        text_type!($type);
    };
}

name!(
    /// The name of an entry in the blueprint's `software`.
    ReleaseName,
    "release name"
);
name!(
    /// The name of a cluster, as its blueprint gives it.
    ClusterName,
    "cluster name"
);
name!(
    /// The name of a site: a location in which a provider runs machines.
    SiteName,
    "site name"
);
name!(
    /// The name of a group of nodes declared together.
    GroupName,
    "group name"
);
name!(
    /// The name of one node: its group and its number, as in `masters-1`.
    NodeName,
    "node name"
);
name!(
    /// The name of one component of a stack.
    ComponentName,
    "component name"
);

impl NodeName {
    /// The `ordinal`-th node (from 1) of `group`.
    pub fn of(group: &GroupName, ordinal: u32) -> Self {
        Self(format!("{group}-{ordinal}").into())
    }
}

name!(
    /// The identity of a cluster: 12 random hexadecimal digits, generated once and pinned in `castrum.lock`.
    ClusterId,
    "cluster id",
    is_cluster_id,
    "12 hexadecimal digits in lower case"
);

impl ClusterId {
    pub fn from_bytes(random: [u8; 6]) -> Self {
        Self(hex(&random).into())
    }
}

fn is_cluster_id(text: &str) -> bool {
    text.len() == 12 && is_hex(text)
}

name!(
    /// A SHA-256 digest (FIPS 180-4) as 64 hexadecimal digits.
    Digest,
    "sha256 digest",
    is_digest,
    "64 hexadecimal digits in lower case"
);

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        Self::from_bytes(Sha256::digest(bytes).into())
    }

    /// The digest of the JSON encoding of `data`. Panics if `data` has no such encoding.
    pub fn of_json(data: &impl Serialize) -> Self {
        Self::of(&serde_json::to_vec(data).expect("the digested data serializes to JSON"))
    }

    /// Wraps the 32 raw bytes of a digest that was computed elsewhere.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(hex(&bytes).into())
    }

    /// The first 12 digits, for display and for directory names that also contain a component name.
    pub fn short(&self) -> &str {
        &self.as_str()[..12]
    }
}

fn is_digest(text: &str) -> bool {
    text.len() == 64 && is_hex(text)
}

/// Identifies a resource within its cluster by site, kind and name, as in `here/machine/masters-1`.
///
/// The path is the value of the `castrum-resource` label. Resource names and idempotency keys are derived
/// from it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{site}/{kind}/{name}")]
pub struct ResourcePath {
    pub site: SiteName,
    pub kind: ResourceKind,
    /// Unique among the resources of the same kind in the site.
    pub name: String,
}

impl ResourcePath {
    /// The path of the machine of `node` in `site`.
    pub fn machine(site: &SiteName, node: &NodeName) -> Self {
        Self { site: site.clone(), kind: ResourceKind::Machine, name: node.to_string() }
    }

    pub fn node(&self) -> Option<NodeName> {
        (self.kind == ResourceKind::Machine).then(|| self.name.parse().ok()).flatten()
    }
}

text_type!(ResourcePath);

impl FromStr for ResourcePath {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        let parse = || {
            let (site, rest) = text.split_once('/')?;
            let (kind, name) = rest.split_once('/').filter(|(_, name)| !name.is_empty())?;
            let kind = ResourceKind::ALL.iter().copied().find(|known| known.as_str() == kind)?;
            Some(Self { site: site.parse().ok()?, kind, name: name.to_owned() })
        };
        let kind = "resource path";
        let rule = "write SITE/KIND/NAME";
        parse().ok_or_else(|| NameError { kind, text: text.chars().take(120).collect(), rule })
    }
}

/// The kinds of resources that a provider can create.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum ResourceKind {
    Image,
    Network,
    Address,
    Firewall,
    Volume,
    LoadBalancer,
    /// The objects that remain of a machine whose instance is gone, such as a network interface. Providers report them
    /// under the machine's name. They are never desired, so the planner deletes them.
    Leftover,
    Machine,
}

impl ResourceKind {
    /// Every kind, in creation order. Deletion uses the reverse order.
    pub const ALL: &[Self] = strum::VariantArray::VARIANTS;

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The role of a node in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    /// Runs the quorum store and the control plane.
    Master,
    /// A private agent: runs workloads and is reachable only from inside the cluster.
    Agent,
    /// A public agent: runs the edge proxy and is reachable from outside.
    PublicAgent,
}

impl Role {
    /// Every role, masters first.
    pub const ALL: [Self; 3] = [Self::Master, Self::Agent, Self::PublicAgent];

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl FromStr for Role {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        let role = Self::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| NameError::new("role", text, "use `master`, `agent` or `public-agent`"))
    }
}

/// A point in time, in milliseconds since the Unix epoch. Callers pass it in; this crate never reads a clock.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(transparent)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Milliseconds from `earlier` to `self`; zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    #[must_use]
    pub fn plus(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis))
    }
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().copied().flat_map(hex_pair).map(char::from).collect()
}

fn hex_pair(byte: u8) -> [u8; 2] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_dns_label_rule() {
        for valid in ["a", "masters-1", "x9", &"a".repeat(40)] {
            assert!(valid.parse::<NodeName>().is_ok(), "{valid}");
        }
        for bad in ["", "A", "1a", "a-", "-a", "a_b", "a.b", "ä", &"a".repeat(41)] {
            assert!(bad.parse::<NodeName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn resource_path_round_trips() {
        let path: ResourcePath = "here/load-balancer/edge".parse().expect("a path");
        assert_eq!(path.to_string(), "here/load-balancer/edge");
        assert!("here/thing/x".parse::<ResourcePath>().is_err());
        assert!("here/machine/".parse::<ResourcePath>().is_err());
    }

    #[test]
    fn digest_matches_the_sha256_test_vector() {
        let empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(Digest::of(b"").as_str(), empty);
    }
}
