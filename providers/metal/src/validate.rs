//! The rules for the settings that their schemas cannot express.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use castrum_model::settings::{SettingProblem, check_range};
use castrum_provider::settings::schema;
use castrum_provider::{AssignedAddresses, InventoryHost, SettingsSchema, Validation, ValidationRequest};
use serde_json::Value;

use crate::settings::{BootMethod, DhcpMode, Host, Site};

pub fn validate(request: &ValidationRequest) -> Validation {
    let schema = SettingsSchema { site: Some(schema::<Site>()), group: None, host: Some(schema::<Host>()) };
    let mut validation = Validation { schema, image_sources: true, ..Validation::default() };
    let dhcp = Site::parse(&request.settings).unwrap_or_default().dhcp;

    let mut earlier: Vec<Host> = Vec::new();
    for entry in &request.hosts {
        let mut problems = address_problems(entry);
        // Castrum reports any other reason for a parse error as a schema violation.
        if let Ok(host) = Host::parse(entry) {
            problems.extend(host_problems(&host, dhcp));
            if host.network.address.is_some() && host.network.dns.is_empty() {
                let message =
                    format!("host `{}` has a static address but no DNS server of its own", host.name);
                let hint = "set `network.dns`, so that the node can resolve names outside the cluster";
                validation.host_warnings.insert(entry.name.clone(), vec![problem("network", message, hint)]);
            }

            validation.addresses.extend(host.network.address.map(|address| AssignedAddresses {
                first: address.0.addr(),
                last: address.0.addr(),
                host: Some(entry.name.clone()),
                path: ["network", "address"].map(str::to_owned).into(),
            }));
            problems.extend(earlier.iter().find_map(|other| duplicate(&host, other)));
            earlier.push(host);
        }
        if !problems.is_empty() {
            validation.host_problems.insert(entry.name.clone(), problems);
        }
    }

    // The network of a host that uses DHCP is unknown.
    let ranges: Option<BTreeSet<_>> =
        earlier.iter().map(|host| Some(host.network.address?.0.trunc())).collect();
    validation.ranges = ranges.iter().flatten().map(ToString::to_string).collect();
    validation
}

fn problem(path: &str, message: impl Into<String>, hint: &str) -> SettingProblem {
    SettingProblem {
        path: path.split('.').map(str::to_owned).collect(),
        ..SettingProblem::new(path, message, hint)
    }
}

fn address_problems(host: &InventoryHost) -> Vec<SettingProblem> {
    let network = host.settings.get("network").unwrap_or(&Value::Null);
    let mut problems = Vec::new();
    if network["address"].is_string() {
        problems.extend(check_range("address", &network["address"], true));
    }
    if network["gateway"].as_str().is_some_and(|text| text.parse::<Ipv4Addr>().is_err()) {
        problems.push(SettingProblem::malformed("gateway", &network["gateway"], "an IPv4 address"));
    }
    for server in network["dns"].as_array().into_iter().flatten() {
        if server.as_str().is_some_and(|text| text.parse::<IpAddr>().is_err()) {
            problems.push(SettingProblem::malformed("dns", server, "IP addresses"));
        }
    }
    for problem in &mut problems {
        problem.path.insert(0, "network".to_owned());
    }
    problems
}

fn host_problems(host: &Host, dhcp: DhcpMode) -> Vec<SettingProblem> {
    let network = &host.network;
    let mut problems = Vec::new();

    if let Err(message) = host.bmc.check() {
        problems.push(SettingProblem { path: vec!["bmc".to_owned()], message, hint: None });
    }
    if host.boot == BootMethod::VirtualMedia && host.bmc.is_ipmi() {
        problems.push(problem("boot", "IPMI has no virtual media", "use `boot: pxe`, or a Redfish URL"));
    }

    if dhcp == DhcpMode::Server && network.address.is_none() {
        let message =
            "the host needs a static address, because `dhcp: server` answers only during an installation";
        let hint = "set `network.address`, or use `dhcp: proxy` with a DHCP server";
        problems.push(problem("network", message, hint));
    }

    if let Some(mac) = host.macs().iter().find(|mac| mac.is_multicast()) {
        let path = if *mac == host.boot_mac { "bootMac" } else { "network.bond.macs" };
        let message = format!("{mac} is a multicast address");
        problems.push(problem(path, message, "use the address of a network port"));
    }

    if let Some(gateway) = network.gateway
        && !network.address.is_some_and(|address| address.0.contains(&gateway) && address.0.addr() != gateway)
    {
        let message =
            format!("the gateway {gateway} is not another address in the range of `network.address`");
        problems.push(problem("network.gateway", message, "set an address in the gateway's network"));
    }

    if network.bond.as_ref().is_some_and(|bond| !bond.macs.contains(&host.boot_mac)) {
        let message = "the bond does not include `bootMac`";
        problems.push(problem("network.bond.macs", message, "add `bootMac` to the list"));
    }
    problems
}

fn duplicate(host: &Host, other: &Host) -> Option<SettingProblem> {
    let address = |host: &Host| Some(host.network.address?.0.addr());
    let path = if host.boot_mac == other.boot_mac {
        "bootMac"
    } else if host.is_same_server(other) {
        "bmc.url"
    } else if let Some(mac) = host.macs().iter().find(|mac| other.macs().contains(mac)) {
        let path = if *mac == host.boot_mac { "bootMac" } else { "network.bond.macs" };
        let message = format!("host `{}` also has the port {mac}", other.name);
        return Some(problem(path, message, "correct the address"));
    } else if address(host).is_some() && address(host) == address(other) {
        "network.address"
    } else {
        return None;
    };
    let message = format!("host `{}` has the same `{path}`", other.name);
    Some(problem(path, message, "give each host its own value"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::tests::inventory_host;

    fn validated(dhcp: &str, hosts: &[Value]) -> Validation {
        validate(&ValidationRequest {
            settings: [("interface".to_owned(), json!("br0")), ("dhcp".to_owned(), json!(dhcp))].into(),
            hosts: (1..).zip(hosts).map(|(n, extra)| inventory_host(&format!("r{n}"), extra)).collect(),
            ..ValidationRequest::default()
        })
    }

    fn problem_paths(dhcp: &str, hosts: &[Value]) -> Vec<String> {
        validated(dhcp, hosts)
            .host_problems
            .values()
            .flatten()
            .map(|problem| problem.path.join("."))
            .collect()
    }

    #[test]
    fn contradictory_host_settings_are_reported() {
        let bond = json!({ "macs": ["52:54:00:00:00:0b"], "mode": "802.3ad" });
        for (settings, path) in [
            (json!({ "boot": "virtual-media" }), "boot"),
            (json!({ "network": { "address": "10.0.0.5" } }), "network.address"),
            (json!({ "network": { "address": "10.0.0.5/24", "gateway": "10.0.1.1" } }), "network.gateway"),
            (json!({ "network": { "address": "10.0.0.5/24", "gateway": "10.0.0.5" } }), "network.gateway"),
            (json!({ "bootMac": "ff:ff:ff:ff:ff:ff" }), "bootMac"),
            (json!({ "network": { "dns": ["example.com"] } }), "network.dns"),
            (json!({ "network": { "bond": bond } }), "network.bond.macs"),
        ] {
            assert_eq!(problem_paths("proxy", &[settings]), [path]);
        }
        assert_eq!(problem_paths("server", &[json!({})]), ["network"]);
        assert_eq!(problem_paths("proxy", &[json!({}), json!({})]), ["bootMac"]);
        let other = |key: &str, value| json!({ "bootMac": "52:54:00:00:00:0c", key: value });
        let same_bmc = json!({ "url": "ipmi://R1:623/", "username": "admin", "password": "env:PASSWORD" });
        assert_eq!(problem_paths("proxy", &[json!({}), other("bmc", same_bmc)]), ["bmc.url"]);
        let bond =
            json!({ "bond": { "macs": ["52:54:00:00:00:0c", "52:54:00:00:00:0a"], "mode": "802.3ad" } });
        assert_eq!(problem_paths("proxy", &[json!({}), other("network", bond)]), ["network.bond.macs"]);
    }

    #[test]
    fn static_address_without_dns_gets_a_warning() {
        for (network, warnings) in [
            (json!({ "address": "10.0.0.5/24" }), 1),
            (json!({ "address": "10.0.0.5/24", "dns": ["10.0.0.1"] }), 0),
            (json!({}), 0),
        ] {
            let validation = validated("proxy", &[json!({ "network": network })]);
            assert_eq!(validation.host_warnings.len(), warnings, "{network}");
            assert!(validation.host_problems.is_empty());
        }
    }

    #[test]
    fn schema_violations_are_left_to_castrum() {
        assert!(problem_paths("unknown", &[json!({ "network": 7, "bootMac": [] })]).is_empty());
    }

    #[test]
    fn ranges_cover_the_static_addresses() {
        let host = |n: u8| json!({ "bootMac": format!("52:54:00:00:00:0{n}"), "network": { "address": format!("10.0.0.{n}/24") } });
        let validation = validated("server", &[host(1), host(2)]);
        assert_eq!((validation.ranges, validation.host_problems.len()), (vec!["10.0.0.0/24".to_owned()], 0));
        let with_dhcp = validated("proxy", &[host(1), json!({ "bootMac": "52:54:00:00:00:02" })]);
        assert_eq!((with_dhcp.ranges.len(), with_dhcp.addresses.len()), (0, 1));
    }
}
