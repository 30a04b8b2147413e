//! The template variables for host settings, which depend on the settings of all groups.

use std::collections::BTreeMap;

use castrum_model::names::{Digest, GroupName};
use serde_json::{Value, json};

use crate::blueprint::Group;

/// The MTU that is assumed for a group that sets none.
const ETHERNET_MTU: u32 = 1500;

/// The bytes that VXLAN over IPv4 adds to a packet (RFC 7348).
const VXLAN_OVERHEAD: u32 = 50;

/// The lowest MTU of all groups, or `None` if no group sets one.
pub(crate) fn lowest_mtu(groups: &BTreeMap<GroupName, Group>) -> Option<u32> {
    let mut mtus = groups.values().map(|group| group.host.mtu);
    let lowest = mtus.clone().map(|mtu| mtu.unwrap_or(ETHERNET_MTU)).min();
    if mtus.any(|mtu| mtu.is_some()) { lowest } else { None }
}

/// The template variable `node.host` of each group. The map is empty if no group has host settings.
pub(crate) fn variables(groups: &BTreeMap<GroupName, Group>) -> BTreeMap<String, Value> {
    if groups.values().all(|group| group.host.is_empty()) {
        return BTreeMap::new();
    }
    let overlay_mtu = lowest_mtu(groups).map(|mtu| mtu - VXLAN_OVERHEAD);
    groups.iter().map(|(name, group)| (name.to_string(), group.host.variables(overlay_mtu))).collect()
}

/// The group, name and value of each field of `node.host`, for plans and the state file. Digests replace file contents.
pub fn recorded_variables(groups: &BTreeMap<GroupName, Group>) -> Vec<(String, String, Value)> {
    let mut recorded = Vec::new();
    for (group, fields) in variables(groups) {
        for (field, value) in fields.as_object().into_iter().flatten() {
            let has_contents = matches!(field.as_str(), "files" | "caCertificates") && *value != json!([]);
            let value = if has_contents { json!(Digest::of_json(value)) } else { value.clone() };
            recorded.push((group.clone(), field.clone(), value));
        }
    }
    recorded
}
