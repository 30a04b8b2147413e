//! Derives the smallest blueprint that fits a list of existing hosts.

mod sites;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use castrum_artifacts::Mirror;
use castrum_config::check::check;
use castrum_config::document::{self, VariableInputs};
use castrum_config::stack::{Stack, container_ranges};
use castrum_download::debian_mirror;
use castrum_model::names::{ClusterName, Role};
use castrum_model::network::{ContainerRange, Ipv4Net, overlap, parse_cidr};
use castrum_model::resource::ExistingMachine;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_project::providers::ssh_options;
use castrum_provider_ssh::{SshOptions, SurveyedHost};
use castrum_transport::{Auth, RouteRequest, parse_destination};
use itertools::Itertools;

use crate::access::preview::preview;
use crate::access::site_preflight::preflight;
use crate::notifier::Notifier;

/// The networks in which a container range is placed if its default is in use (RFC 1918 and RFC 6598).
const SPARE_NETWORKS: [&str; 3] = ["10.192.0.0/10", "172.16.0.0/12", "100.64.0.0/10"];

/// The receiver in a new blueprint for real machines. The CLI replaces it unless the variable is set.
pub const ALERTS_SECTION: &str = r#"alerts: { webhook: "env:ALERTS_WEBHOOK" }"#;

/// The window in every new blueprint. It follows the default backup, and ends before the default test restore.
pub const MAINTENANCE_SECTION: &str = r#"maintenance: { schedule: "0 4 * * SAT" }"#;

const EXAMPLES: &str = r#"# https: { email: ops@example.org }
# backup: { to: s3://my-backups, schedule: "0 3 * * *" }
# software: { db: { chart: castrum/postgresql } }
"#;

/// Logs in to each of `targets`, given as `[USER@]HOST[:PORT]`, and returns the text of a blueprint. `trusts` gets the address
/// and the fingerprint of each unknown host key.
pub async fn blueprint_for_hosts(
    name: &ClusterName,
    stack: &Stack,
    targets: &[String],
    trusts: &dyn Fn(&str, &str) -> bool,
) -> Result<String, Error> {
    let options = ssh_options(PathBuf::new())?;
    let mut hosts: Vec<SurveyedHost> = Vec::new();
    for target in targets {
        let RouteRequest { name: address, port, user, .. } = parse_destination(target, Auth::default())
            .ok_or_else(|| {
                Error::usage(format!("`{target}` is not a host")).hint("write `[USER@]HOST[:PORT]`")
            })?;
        let machine = ExistingMachine {
            address,
            port,
            user,
            private_address: None,
            public_address: None,
            key: None,
            host_key: None,
            node_name: None,
        };
        let mut host = SurveyedHost::read(&options, machine, trusts).await?;
        host.machine.public_address = sites::public_address(&host).await;

        if let Some(index) = hosts.iter().position(|other| other.identity == host.identity) {
            let text = format!("`{}` and `{target}` are the same host", targets[index]);
            return Err(Error::usage(text).hint("list each host once"));
        }
        hosts.push(host);
    }

    let mirror = mirror_of_hosts(&options, &hosts).await?;
    compose(name, stack, hosts, mirror.as_deref())
}

/// The Debian mirror of one of the hosts, if this machine has none, as on macOS.
async fn mirror_of_hosts(options: &SshOptions, hosts: &[SurveyedHost]) -> Result<Option<String>, Error> {
    if Mirror::new(None).is_known().await {
        return Ok(None);
    }

    for host in hosts {
        if let Some(url) = host.ask(options, debian_mirror::SCRIPT, "mirror").await? {
            return Ok(Some(url));
        }
    }
    Ok(None)
}

/// Runs the preflight checks of a first `apply` for the blueprint `text`, as if it were at `path`.
pub async fn check_new_blueprint(path: &Path, text: &str, notifier: &dyn Notifier) -> Result<(), Error> {
    let context = Context::from_bytes(path, text.as_bytes(), &VariableInputs::default())?;
    let preview = preview(&context, notifier, None).await?;
    preflight(&preview, notifier).await.map(drop)
}

fn compose(
    name: &ClusterName,
    stack: &Stack,
    mut hosts: Vec<SurveyedHost>,
    mirror: Option<&str>,
) -> Result<String, Error> {
    let private = private_addresses(&hosts).unwrap_or_default();
    let needs_wireguard = stack.kubernetes && hosts.len() > 1 && private.is_empty();
    for (host, address) in hosts.iter_mut().zip(private) {
        // A name alone would not show that the nodes need no WireGuard.
        let address = IpAddr::V4(address);
        let is_evident = host.own_address == Some(address) && host.machine.address.parse() == Ok(address);
        host.machine.private_address = (!is_evident).then_some(address);
    }

    let mut site = "provider: ssh".to_owned();
    let shared_user = hosts.iter().map(|host| host.machine.user.clone()).all_equal_value();
    if let Ok(Some(user)) = shared_user {
        site = format!("{site}, ssh: {{ user: {} }}", scalar(&user));
        for host in &mut hosts {
            host.machine.user = None;
        }
    }

    let is_split = needs_wireguard && sites::are_needed(&hosts);
    hosts.sort_by_key(|host| is_split && !sites::is_on_internet(host));
    let candidates = hosts.iter().filter(|host| !is_split || sites::is_on_internet(host)).count();
    let master_count = move_masters_first(&mut hosts[..candidates]);
    for (index, host) in hosts.iter_mut().enumerate() {
        let machine = &mut host.machine;
        // `address` serves if it is no name.
        let is_needed = is_split && index < master_count && machine.address.parse::<Ipv4Addr>().is_err();
        machine.public_address = machine.public_address.filter(|_| is_needed);
    }

    let site_names =
        if is_split { sites::names(&hosts) } else { vec![sites::RENTED.to_owned(); hosts.len()] };
    let mut lines = vec![format!("apiVersion: castrum/v1\nname: {}\nsites:", scalar(name.as_str()))];
    lines.extend(site_names.iter().unique().map(|name| format!("  {name}: {{ {site} }}")));
    lines.push("groups:".to_owned());

    let placed: Vec<_> =
        site_names.iter().map(|name| is_split.then_some(name.as_str())).zip(&hosts).collect();
    let (masters, agents) = placed.split_at(master_count);
    lines.extend(groups(Role::Master, masters));
    lines.extend(groups(Role::Agent, agents));

    let draft =
        check(&document::read("the new blueprint", lines.join("\n").as_bytes())).map_err(Error::invalid)?;
    let mut settings = range_settings(&container_ranges(&draft.blueprint, stack), &hosts);
    if needs_wireguard {
        settings.entry("pod-network".to_owned()).or_default().push("backend: wireguard".to_owned());
    }

    let mut choice = Vec::from_iter(mirror.map(|url| format!("debianMirror: {}", scalar(url))));
    if !settings.is_empty() {
        let mut entries =
            settings.iter().map(|(component, values)| format!("{component}: {{ {} }}", values.join(", ")));
        choice.push(format!("settings:\n    {}", entries.join("\n    ")));
    }
    if !choice.is_empty() {
        lines.push(format!("stack:\n  {}", choice.join("\n  ")));
    }

    lines.extend([ALERTS_SECTION, MAINTENANCE_SECTION].map(str::to_owned));

    let text = format!("{}\n{EXAMPLES}", lines.join("\n"));
    document::fmt::format(&document::read("the new blueprint", text.as_bytes())).map_err(Error::invalid)
}

/// Returns the number of masters: three if that many hosts have one architecture, which masters must share, or else one.
fn move_masters_first(hosts: &mut [SurveyedHost]) -> usize {
    let architectures: Vec<_> = hosts.iter().map(|host| host.architecture).collect();
    let shared =
        architectures.iter().find(|one| architectures.iter().filter(|other| other == one).count() >= 3);
    let Some(shared) = shared else { return 1 };

    hosts.sort_by_key(|host| host.architecture != *shared);
    3
}

/// Each host's address in a private network to which all have a route. A host's own bridge, such as Docker's, does not
/// qualify, because it has the same address everywhere.
fn private_addresses(hosts: &[SurveyedHost]) -> Option<Vec<Ipv4Addr>> {
    let [first, _, ..] = hosts else { return None };
    let addresses_in = |network: &Ipv4Net| {
        let routed = hosts.iter().filter(|host| host.routes.contains(network));
        let found =
            routed.filter_map(|host| host.addresses.iter().find(|address| network.contains(*address)));
        let addresses: Vec<_> = found.copied().filter(Ipv4Addr::is_private).unique().collect();
        (addresses.len() == hosts.len()).then_some(addresses)
    };

    // Prefer the network through which the user has logged in.
    first
        .routes
        .iter()
        .filter_map(addresses_in)
        .min_by_key(|found| first.own_address != Some(IpAddr::V4(found[0])))
}

/// The entries of `groups` for the hosts of one role, with one group for each site and architecture. A host has a site only if
/// there are several.
fn groups(role: Role, hosts: &[(Option<&str>, &SurveyedHost)]) -> Vec<String> {
    let mut by_kind: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (site, host) in hosts {
        by_kind.entry((*site, host.architecture)).or_default().push(machine_entry(&host.machine));
    }

    let entries = by_kind.iter().map(|((site, architecture), machines)| {
        let mut name = vec![if role == Role::Master { "servers" } else { "agents" }.to_owned()];
        name.extend(site.filter(|site| *site != sites::RENTED).map(str::to_owned));
        if by_kind.keys().any(|(other_site, other)| other_site == site && other < architecture) {
            name.push(architecture.to_string());
        }
        let name = name.join("-");

        let mut fields = vec![format!("role: {}", role.as_str())];
        fields.extend(site.map(|site| format!("site: {site}")));
        if !architecture.is_default() {
            fields.push(format!("architecture: {architecture}"));
        }
        if role == Role::Master {
            fields.extend(["schedulable: true", "ingress: true"].map(str::to_owned));
        }

        format!("  {name}: {{ {}, machines: [{}] }}", fields.join(", "), machines.join(", "))
    });
    entries.collect()
}

fn machine_entry(machine: &ExistingMachine) -> String {
    let mut fields = vec![format!("address: {}", scalar(&machine.address))];
    fields.extend(machine.private_address.map(|address| format!("privateAddress: {address}")));
    fields.extend(machine.public_address.map(|address| format!("publicAddress: {address}")));
    fields.extend(machine.port.map(|port| format!("port: {port}")));
    fields.extend(machine.user.as_ref().map(|user| format!("user: {}", scalar(user))));
    fields.extend(machine.host_key.as_ref().map(|key| format!("hostKey: {}", scalar(key))));
    format!("{{ {} }}", fields.join(", "))
}

/// Quotes `text` unless YAML reads it as a string.
fn scalar(text: &str) -> String {
    let is_word = text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    let has_other_type = serde_json::from_str::<serde_json::Value>(text).is_ok();
    if is_word && !has_other_type { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

/// The entries of `stack.settings`, by component, that move container ranges away from the hosts' routes. If no spare range is free, the
/// default stays, and preflight reports the overlap.
fn range_settings(defaults: &[ContainerRange], hosts: &[SurveyedHost]) -> BTreeMap<String, Vec<String>> {
    let routes = || hosts.iter().flat_map(|host| host.routes.iter().copied());
    let mut used: Vec<_> = routes().chain(defaults.iter().map(|default| default.range)).collect();

    let mut settings: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for default in defaults.iter().filter(|default| routes().any(|route| overlap(route, default.range))) {
        let networks = SPARE_NETWORKS.into_iter().filter_map(parse_cidr);
        let mut spare =
            networks.filter_map(|network| network.subnets(default.range.prefix_len()).ok()).flatten();
        if let Some(free) = spare.find(|range| !used.iter().any(|other| overlap(*other, *range))) {
            used.push(free);
            settings
                .entry(default.component.clone())
                .or_default()
                .push(format!("{}: {free}", default.setting));
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use castrum_config::stacks;
    use castrum_model::os::Architecture;

    use super::*;

    /// A rented server with Docker's bridge and a private network.
    fn host(number: u8) -> SurveyedHost {
        let public = Ipv4Addr::new(203, 0, 113, number);
        SurveyedHost {
            machine: ExistingMachine {
                address: format!("vps{number}.example.org"),
                user: Some("root".to_owned()),
                private_address: None,
                public_address: None,
                port: None,
                key: None,
                host_key: None,
                node_name: None,
            },
            identity: number.to_string(),
            architecture: Architecture::Amd64,
            own_address: Some(public.into()),
            addresses: vec![public, Ipv4Addr::new(172, 17, 0, 1), Ipv4Addr::new(10, 0, 0, number)],
            routes: ["203.0.113.0/24", "172.17.0.0/16", "10.0.0.0/16"]
                .map(|text| text.parse().unwrap())
                .into(),
        }
    }

    fn valid_blueprint(hosts: Vec<SurveyedHost>) -> String {
        let stack = Stack::read(&stacks::files("kubernetes").unwrap()).unwrap();
        let text = compose(&"shop".parse().unwrap(), &stack, hosts, None).unwrap();
        let dir = tempfile::tempdir().unwrap();
        Context::from_bytes(&dir.path().join("cluster.yaml"), text.as_bytes(), &VariableInputs::default())
            .unwrap();
        assert_eq!(document::fmt::format(&document::read("cluster.yaml", text.as_bytes())).unwrap(), text);
        text
    }

    #[test]
    fn one_host_needs_few_lines() {
        let expected = "apiVersion: castrum/v1
name: shop
sites:
  rented: { provider: ssh, ssh: { user: root } }
groups:
  servers: { role: master, schedulable: true, ingress: true, machines: [{ address: vps1.example.org }] }
alerts: { webhook: \"env:ALERTS_WEBHOOK\" }
maintenance: { schedule: \"0 4 * * SAT\" }
";
        assert_eq!(valid_blueprint(vec![host(1)]), [expected, EXAMPLES].concat());
    }

    #[test]
    fn second_host_is_an_agent_in_the_shared_private_network() {
        let text = valid_blueprint(vec![host(1), host(2)]);
        assert!(
            text.contains("agent, machines: [{ address: vps2.example.org, privateAddress: 10.0.0.2 }]"),
            "{text}"
        );
        assert!(!text.contains("wireguard"), "{text}");
    }

    /// A host whose only address is `own`, in a /24 network.
    fn behind_nat(address: &str, own: [u8; 4]) -> SurveyedHost {
        let mut host = host(own[3]);
        host.machine.address = address.to_owned();
        host.own_address = Some(own.into());
        host.addresses = vec![own.into()];
        host.routes = vec![Ipv4Net::new(own.into(), 24).unwrap().trunc()];
        host
    }

    #[test]
    fn hosts_behind_nat_get_sites_of_their_own_and_are_agents() {
        let at_home = |number| behind_nat(&format!("192.168.1.{number}"), [192, 168, 1, number]);
        let text = valid_blueprint(vec![at_home(10), at_home(11), host(1)]);

        for part in [
            "servers: { role: master, site: rented",
            "agents-nat-1: { role: agent, site: nat-1, machines: [{ address: 192.168.1.10 }, { address: 192.168.1.11 }] }",
            "backend: wireguard",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn master_behind_one_to_one_nat_states_its_public_address() {
        let mut in_cloud = behind_nat("vm.example.org", [10, 9, 0, 5]);
        in_cloud.machine.public_address = Some([198, 51, 100, 5].into());

        let text = valid_blueprint(vec![host(1), host(2), in_cloud]);
        assert!(text.contains("servers-nat-1:") && text.contains("publicAddress: 198.51.100.5"), "{text}");
        assert!(!text.contains("role: agent"), "{text}");
    }

    #[test]
    fn private_hosts_on_routed_networks_stay_in_one_site() {
        let text = valid_blueprint(vec![behind_nat("a", [10, 1, 0, 5]), behind_nat("b", [10, 2, 0, 6])]);
        assert!(text.contains("backend: wireguard") && !text.contains("site:"), "{text}");
    }

    #[test]
    fn mixed_architectures_and_occupied_ranges_give_a_valid_blueprint() {
        let mut hosts: Vec<_> = (1..=5).map(host).collect();
        hosts[2].architecture = Architecture::Arm64;
        hosts[4].routes = vec!["172.16.0.0/12".parse().unwrap()];

        let text = valid_blueprint(hosts);
        for part in
            ["agents-arm64:", "serviceCidr: 10.192.0.0/16", "podCidr: 10.196.0.0/14, backend: wireguard"]
        {
            assert!(text.contains(part), "{text}");
        }
        assert!(!text.contains("privateAddress"), "{text}");
    }
}
