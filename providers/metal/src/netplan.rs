//! Renders a host's network settings in cloud-init's version 2 format, which is netplan's.

use serde_json::{Value, json};

use crate::settings::Host;

/// The network configuration of the installed system. The address is on the top of the stack: port, bond, VLAN.
pub fn network_config(host: &Host) -> Value {
    let network = &host.network;
    // Not `eth0`: the kernel may have given that name to another port.
    let port_name = |index: usize| format!("net{index}");
    let macs = host.macs();

    let mut config = json!({ "version": 2 });
    for (index, mac) in macs.iter().enumerate() {
        let name = port_name(index);
        config["ethernets"][&name] = json!({ "match": { "macaddress": mac }, "set-name": name });
    }

    let mut section = "ethernets";
    let mut device = port_name(0);
    if let Some(bond) = &network.bond {
        section = "bonds";
        device = String::from("bond0");
        config[section][&device] = json!({
            "interfaces": (0..macs.len()).map(port_name).collect::<Vec<_>>(),
            // The imager's lease belongs to this address.
            "macaddress": host.boot_mac,
            "parameters": { "mode": bond.mode, "mii-monitor-interval": 100 },
        });
    }
    if let Some(id) = network.vlan {
        let link = std::mem::replace(&mut device, format!("vlan{id}"));
        section = "vlans";
        config[section][&device] = json!({ "id": id, "link": link });
    }

    let top = &mut config[section][&device];
    if let Some(address) = network.address {
        top["addresses"] = json!([address]);
        // Boot would otherwise wait for a router advertisement.
        top["accept-ra"] = json!(false);
    } else {
        top["dhcp4"] = json!(true);
        // The imager identifies itself the same way, so both get the same address.
        top["dhcp-identifier"] = json!("mac");
    }
    if let Some(gateway) = network.gateway {
        top["routes"] = json!([{ "to": "0.0.0.0/0", "via": gateway }]);
    }
    if !network.dns.is_empty() {
        top["nameservers"] = json!({ "addresses": network.dns });
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::host;

    #[test]
    fn default_is_dhcp_on_the_boot_port() {
        let port = json!({
            "match": { "macaddress": "52:54:00:00:00:0a" }, "set-name": "net0", "dhcp4": true, "dhcp-identifier": "mac",
        });
        assert_eq!(network_config(&host(&json!({}))), json!({ "version": 2, "ethernets": { "net0": port } }));
    }

    #[test]
    fn address_is_on_the_vlan_over_the_bond() {
        let bond = json!({ "macs": ["52:54:00:00:00:0b", "52:54:00:00:00:0a"], "mode": "802.3ad" });
        let network = json!({ "address": "10.0.0.5/24", "gateway": "10.0.0.1", "vlan": 20, "bond": bond });
        let config = network_config(&host(&json!({ "network": network })));
        assert_eq!(config["bonds"]["bond0"]["interfaces"], json!(["net0", "net1"]));
        assert_eq!(config["bonds"]["bond0"]["macaddress"], "52:54:00:00:00:0a");
        assert_eq!(config["bonds"]["bond0"].get("addresses"), None);
        let vlan = &config["vlans"]["vlan20"];
        assert_eq!((&vlan["link"], &vlan["addresses"]), (&json!("bond0"), &json!(["10.0.0.5/24"])));
        assert_eq!(vlan["routes"][0]["via"], "10.0.0.1");
    }
}
