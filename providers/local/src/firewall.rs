//! The host's packet filter rules for a site's bridge: traffic between nodes, outbound NAT and DNS.
//!
//! Docker and ufw drop forwarded packets in the iptables chain `FORWARD`. No other nftables table can override a drop, so
//! the rules go into the same chain. A comment on each rule names the bridge and the version of the rule set.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use castrum_image::run;
use castrum_model::names::Digest;
use ipnet::Ipv4Net;

use crate::cidr;
use crate::error::{self, Result};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
/// Takes the place of a bridge's name in the comment of the rule that all sites share.
const GUARD: &str = "forwarding";
/// systemd-resolved and `NetworkManager` put a loopback address into the first file, and the real servers into their own.
const RESOLVER_FILES: [&str; 3] =
    ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];

/// The desired rules of one bridge.
pub(crate) struct Firewall<'a> {
    bridge: &'a str,
    range: Ipv4Net,
    outbound: bool,
    resolver: Option<Ipv4Addr>,
}

impl<'a> Firewall<'a> {
    pub(crate) fn new(bridge: &'a str, range: Ipv4Net, outbound: bool) -> Self {
        let mut files = RESOLVER_FILES.iter().filter_map(|path| fs::read_to_string(path).ok());
        Self { bridge, range, outbound, resolver: files.find_map(|text| reachable_resolver(&text)) }
    }

    /// Whether the host has the rules. True if the host cannot list any, because nothing could be repaired then.
    pub(crate) fn is_current(&self) -> bool {
        let Ok(installed) = installed_rules(self.bridge) else { return true };
        let comment = self.comment();
        installed.len() == self.rules().len()
            && installed.iter().all(|(_, rule)| rule.contains(&comment))
            && (!self.outbound || is_forwarding())
    }

    /// Replaces the bridge's rules, and enables forwarding if nodes have outbound access.
    pub(crate) fn install(&self) -> Result<()> {
        let comment = self.comment();
        let mut commands = deletions(installed_rules(self.bridge)?);
        for (table, rule) in self.rules().into_iter().rev() {
            commands.push((table.to_owned(), format!("-I {rule} -m comment --comment {comment}")));
        }
        restore(&commands)?;

        if self.outbound && !is_forwarding() {
            enable_forwarding()?;
        }
        if self.outbound && self.resolver.is_none() {
            eprintln!(
                "warning: this machine has no IPv4 DNS server that nodes can reach; name one in the site's `host.dns.servers`"
            );
        }
        Ok(())
    }

    fn comment(&self) -> String {
        format!("{}{}", comment_prefix(self.bridge), Digest::of_json(&self.rules()).short())
    }

    /// Each rule with its table, in the order of evaluation.
    fn rules(&self) -> Vec<(&'static str, String)> {
        let Self { bridge, range, .. } = self;
        // With `br_netfilter`, bridged frames also pass through `FORWARD`.
        let mut rules = vec![("filter", format!("FORWARD -i {bridge} -o {bridge} -j ACCEPT"))];
        if !self.outbound {
            return rules;
        }

        // Nodes always query the bridge's address, so they need no change when the host moves to another network.
        if let Some(resolver) = self.resolver {
            let gateway = cidr::bridge_address(*range);
            for protocol in ["udp", "tcp"] {
                let query = format!("-i {bridge} -p {protocol} --dport 53");
                let redirect = format!("PREROUTING {query} -d {gateway} -j DNAT --to-destination {resolver}");
                rules.push(("nat", redirect));
                rules.push(("filter", format!("INPUT {query} -d {resolver} -j ACCEPT")));
                rules.push(("filter", format!("FORWARD {query} -d {resolver} -j ACCEPT")));
            }
        }
        rules.extend([
            // On a cloud machine, the metadata service has the host's credentials.
            ("filter", format!("FORWARD -i {bridge} -d 169.254.0.0/16 -j REJECT")),
            ("filter", format!("FORWARD -i {bridge} -s {range} ! -o cb-+ -j ACCEPT")),
            ("filter", format!("FORWARD -o {bridge} -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")),
            ("filter", format!("FORWARD -o {bridge} -j REJECT")),
            ("filter", format!("FORWARD -i {bridge} -j REJECT")),
            (
                "nat",
                format!("POSTROUTING -s {range} ! -o {bridge} -m addrtype --dst-type UNICAST -j MASQUERADE"),
            ),
        ]);
        rules
    }
}

/// Deletes the rules of `bridge`. A host without iptables has none.
pub(crate) fn remove(bridge: &str) -> Result<()> {
    restore(&deletions(installed_rules(bridge).unwrap_or_default()))?;

    let guard = installed_rules(GUARD).unwrap_or_default();
    if guard.is_empty() {
        return Ok(());
    }
    let chain = run(Command::new("iptables").args(["--wait", "--list-rules", "FORWARD"]), "")?;
    let others: Vec<_> = chain
        .lines()
        .filter(|line| line.starts_with("-A ") && !line.contains(&comment_prefix(GUARD)))
        .collect();
    if others.iter().any(|rule| rule.contains("--comment castrum-")) {
        return Ok(());
    }
    // Another program, such as Docker, may have come to rely on forwarding.
    let all_chains = ["ip", "inet"]
        .map(|family| run(Command::new("nft").args(["list", "chains", family]), "").unwrap_or_default())
        .concat();
    if others.is_empty() && all_chains.matches("hook forward").count() <= 1 {
        set_forwarding("0")?;
    }
    restore(&deletions(guard))
}

/// Without the rule, the host would route for every neighbor on its network, for example into its VPN.
fn enable_forwarding() -> Result<()> {
    let mut commands = deletions(installed_rules(GUARD)?);
    let comment = comment_prefix(GUARD);
    commands.push(("filter".to_owned(), format!("-A FORWARD -j DROP -m comment --comment {comment}default")));
    restore(&commands)?;

    set_forwarding("1")?;
    eprintln!(
        "warning: enabled `net.ipv4.ip_forward` on this machine for the nodes' outbound access; the last rule in the iptables chain `FORWARD` now drops other forwarded packets"
    );
    Ok(())
}

fn set_forwarding(value: &str) -> Result<()> {
    fs::write(FORWARDING, value).map_err(error::file("write", Path::new(FORWARDING)))
}

fn comment_prefix(bridge: &str) -> String {
    format!("castrum-{bridge}-")
}

fn is_forwarding() -> bool {
    fs::read_to_string(FORWARDING).is_ok_and(|value| value.trim() == "1")
}

/// The table of each rule of `bridge`, and the rule without `-A`.
fn installed_rules(bridge: &str) -> Result<Vec<(String, String)>> {
    let saved = run(&mut Command::new("iptables-save"), "")?;
    let comment = comment_prefix(bridge);
    let mut table = "";
    let mut rules = Vec::new();
    for line in saved.lines() {
        table = line.strip_prefix('*').unwrap_or(table);
        if let Some(rule) = line.strip_prefix("-A ").filter(|rule| rule.contains(&comment)) {
            rules.push((table.to_owned(), rule.to_owned()));
        }
    }
    Ok(rules)
}

fn deletions(rules: Vec<(String, String)>) -> Vec<(String, String)> {
    rules.into_iter().map(|(table, rule)| (table, format!("-D {rule}"))).collect()
}

/// Runs the commands of each table in one transaction. `filter` comes first, because the cluster works without `nat`.
fn restore(commands: &[(String, String)]) -> Result<()> {
    for table in ["filter", "nat"] {
        let lines: Vec<_> =
            commands.iter().filter(|(own, _)| own == table).map(|(_, line)| line.as_str()).collect();
        if !lines.is_empty() {
            let input = format!("*{table}\n{}\nCOMMIT\n", lines.join("\n"));
            run(Command::new("iptables-restore").args(["--noflush", "--wait"]), &input)?;
        }
    }
    Ok(())
}

/// The first server in the text of a `resolv.conf` that is reachable from another network namespace.
fn reachable_resolver(text: &str) -> Option<Ipv4Addr> {
    let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    servers.filter_map(|server| server.parse().ok()).find(|address: &Ipv4Addr| !address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stub_and_ipv6_resolvers_are_skipped() {
        let unusable = "# nameserver 192.0.2.1\nnameserver 127.0.0.53\nnameserver fe80::1%wlan0\n";
        assert_eq!(reachable_resolver(unusable), None);
        let text = format!("{unusable}nameserver\t192.0.2.53 # office\n");
        assert_eq!(reachable_resolver(&text), Some(Ipv4Addr::new(192, 0, 2, 53)));
    }
}
