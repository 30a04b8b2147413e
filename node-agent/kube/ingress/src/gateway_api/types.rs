//! The objects of <https://gateway-api.sigs.k8s.io/reference/spec/>. Upstream's CRDs validate them, but the defaults
//! are repeated here, so that no missing field hides a route.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::custom::{Custom, Spec};

pub const GROUP: &str = "gateway.networking.k8s.io";

pub type GatewayClass = Custom<GatewayClassSpec>;
pub type Gateway = Custom<GatewaySpec>;
pub type HttpRoute = Custom<HttpRouteSpec>;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayClassSpec {
    pub controller_name: String,
}

impl Spec for GatewayClassSpec {
    const GROUP: &str = GROUP;
    const VERSION: &str = "v1";
    const KIND: &str = "GatewayClass";
    const PLURAL: &str = "gatewayclasses";
    type Scope = ClusterResourceScope;
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewaySpec {
    pub gateway_class_name: String,
    pub listeners: Vec<Listener>,
    pub addresses: Vec<Value>,
    /// Client certificates.
    pub tls: Option<Value>,
}

impl Spec for GatewaySpec {
    const GROUP: &str = GROUP;
    const VERSION: &str = "v1";
    const KIND: &str = "Gateway";
    const PLURAL: &str = "gateways";
    type Scope = NamespaceResourceScope;
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    pub name: String,
    pub hostname: Option<String>,
    pub port: i32,
    pub protocol: String,
    pub tls: ListenerTls,
    pub allowed_routes: AllowedRoutes,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub certificate_refs: Vec<Reference>,
    /// Client certificates, before version 1.4.
    pub frontend_validation: Option<Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct AllowedRoutes {
    pub namespaces: RouteNamespaces,
    pub kinds: Vec<Reference>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct RouteNamespaces {
    pub from: String,
    pub selector: Option<LabelSelector>,
}

/// Names a parent, a backend, a Secret, a Middleware or a kind.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reference {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
    pub section_name: Option<String>,
    pub port: Option<i32>,
}

impl Reference {
    /// A missing group or kind counts as the expected one.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group.as_ref().is_none_or(|own| own == group) && self.kind.as_ref().is_none_or(|own| own == kind)
    }

    pub fn is_in(&self, namespace: &str) -> bool {
        self.namespace.as_ref().is_none_or(|own| own == namespace)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpRouteSpec {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
}

impl Spec for HttpRouteSpec {
    const GROUP: &str = GROUP;
    const VERSION: &str = "v1";
    const KIND: &str = "HTTPRoute";
    const PLURAL: &str = "httproutes";
    type Scope = NamespaceResourceScope;
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rule {
    pub matches: Vec<Match>,
    pub filters: Vec<Filter>,
    pub backend_refs: Vec<BackendRef>,
    pub timeouts: Option<Value>,
    pub retry: Option<Value>,
    pub session_persistence: Option<Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    pub path: Option<Comparison>,
    pub headers: Vec<Comparison>,
    pub query_params: Vec<Comparison>,
    pub method: Option<String>,
}

/// Matches the path, a header or a query parameter.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Comparison {
    #[serde(rename = "type")]
    pub kind: String,
    pub name: String,
    pub value: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct BackendRef {
    #[serde(flatten)]
    pub target: Reference,
    pub weight: Option<u32>,
    pub filters: Vec<Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Filter {
    #[serde(rename = "type")]
    pub kind: String,
    pub request_header_modifier: HeaderModifier,
    pub response_header_modifier: HeaderModifier,
    pub request_redirect: NewUrl,
    pub url_rewrite: NewUrl,
    pub extension_ref: Reference,
}

impl Filter {
    /// The size of the names and values of the headers that it changes.
    pub fn header_bytes(&self) -> usize {
        let bytes = |modifier: &HeaderModifier| {
            let written =
                modifier.set.iter().chain(&modifier.add).map(|header| header.name.len() + header.value.len());
            written.chain(modifier.remove.iter().map(String::len)).sum::<usize>()
        };
        bytes(&self.request_header_modifier) + bytes(&self.response_header_modifier)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HeaderModifier {
    pub set: Vec<Header>,
    pub add: Vec<Header>,
    pub remove: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Header {
    pub name: String,
    pub value: String,
}

/// The parts that a redirect or a rewrite replaces.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NewUrl {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub port: Option<i32>,
    pub path: NewPath,
    pub status_code: Option<i32>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NewPath {
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}
