//! Keeps a tenant from pointing Traefik at an address of its choice, such as the ingress node's loopback address.

use castrum_kube_api::access_rules::AccessRule;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt as _;

use super::collections::Item;

#[derive(Clone, PartialEq)]
pub struct Backend {
    pub service: Item,
    pub is_external_name: bool,
    pub access_rule: Option<AccessRule>,
}

impl Backend {
    pub fn from_service(service: &Service) -> Option<Self> {
        let mut shown = service.clone();
        shown.annotations_mut().retain(|key, value| is_safe_option(key, value));

        Some(Self {
            service: Item::new(&shown)?,
            is_external_name: service.spec.as_ref()?.type_.as_deref() == Some("ExternalName"),
            access_rule: AccessRule::find(&service.metadata),
        })
    }
}

/// Traefik starts a backend's URL with the scheme, so `http://127.0.0.1/#` would replace the address.
fn is_safe_option(key: &str, value: &str) -> bool {
    let is_scheme = key.to_lowercase().contains("serversscheme");
    !is_scheme || value.chars().all(|letter| letter.is_ascii_alphanumeric())
}

/// The API refuses loopback and link-local addresses in a slice, but not the names that resolve to them.
pub fn endpoints(slice: &EndpointSlice) -> Option<Item> {
    if slice.address_type == "FQDN" { None } else { Item::new(slice) }
}
