//! `castrum init`: writes a blueprint for existing hosts, or a commented example.

mod own_key;
mod receiver;

use std::path::Path;

use castrum_config::stack::Stack;
use castrum_config::stacks;
use castrum_engine::ops;
use castrum_model::names::{ClusterName, SiteName};
use castrum_project::error::Error;
use castrum_project::files::write_blueprint;
use castrum_project::providers::check_provider_name;
use castrum_project::version_notes::{ClusterAge, support_notes};

use crate::args::{self, Global};
use crate::exit;
use crate::output::{note, print};
use crate::terminal::Terminal;
use crate::view::findings::version_lines;
use own_key::add_own_key;
use receiver::choose_receiver;

const WINDOW_NOTE: &str = "note: when security updates need it, nodes reboot in turn on Saturdays from 04:00 to 08:00 UTC; \
    `maintenance` sets that window\n";

pub fn run(args: &args::Init, global: &Global) -> Result<u8, Error> {
    let path = global.file.display();
    if global.file != Path::new("-") && global.file.exists() {
        return Err(Error::other(format!("`{path}` already exists")).hint("choose another file name"));
    }
    let stack = stacks::files(stacks::NAMES[0])
        .and_then(|files| Stack::read(&files).ok())
        .expect("a valid built-in stack");

    let hosts = args.targets.iter().filter(|target| Some(*target) != args.blueprint());
    let hosts: Vec<_> = hosts.map(|host| host.display().to_string()).collect();
    if !hosts.is_empty() {
        return super::shared::run_on(
            ops::runtime_for_provider(None)?,
            for_hosts(args, global, &stack, &hosts),
        );
    }

    let provider = args.provider.as_deref().unwrap_or("local");
    check_provider_name(provider)?;
    let mut text = template(&super::shared::parse(args.name.as_deref().unwrap_or("demo"))?, provider)?;
    let mut version = stack.version.as_str();
    if provider == "local" {
        version = stack.packaged_version();
        text = text.replace(STACK, &PACKAGED_STACK.replace("@version@", version));
    }

    let text = choose_receiver(add_own_key(text, provider)?, &global.file)?;
    note(WINDOW_NOTE);
    if global.file == Path::new("-") {
        print(&text);
        return Ok(exit::SUCCESS);
    }
    write_blueprint(&global.file, &text)?;
    note(&version_lines(support_notes(&stack, version, ClusterAge::New, jiff::Timestamp::now())));
    note(&format!("created `{path}`; review it, then run `castrum plan {path}`\n"));
    Ok(exit::SUCCESS)
}

/// Writes the blueprint even if a host is unfit, because some hints refer to its keys.
async fn for_hosts(args: &args::Init, global: &Global, stack: &Stack, hosts: &[String]) -> Result<u8, Error> {
    if args.provider.as_deref().is_some_and(|provider| provider != "ssh") {
        return Err(Error::usage("existing hosts use the provider `ssh`").hint("omit `--provider`"));
    }
    let name: ClusterName = match &args.name {
        Some(name) => super::shared::parse(name)?,
        None => directory_name(&global.file).map_or_else(|| super::shared::parse("cluster"), Ok)?,
    };

    let terminal = Terminal::new(global);
    let trusts = |address: &str, fingerprint: &str| {
        terminal
            .prompt_yes(&format!("`{address}` has the unknown host key {fingerprint}. Do you trust it?"))
            .is_ok()
    };
    let text = Box::pin(ops::blueprint_for_hosts(&name, stack, hosts, &trusts)).await?;
    let text = choose_receiver(add_own_key(text, "ssh")?, &global.file)?;
    note(WINDOW_NOTE);

    if global.file == Path::new("-") {
        print(&text);
    } else {
        write_blueprint(&global.file, &text)?;
        note(&format!("created `{}`\n", global.file.display()));
    }

    let checked = Box::pin(ops::check_new_blueprint(&global.file, &text, &terminal)).await;
    checked.map_err(|error| error.hint("afterwards, check again with `castrum preflight`"))?;
    note("every host meets the requirements; review the blueprint, then run `castrum apply`\n");
    Ok(exit::SUCCESS)
}

/// The name of the directory of `file`, if a cluster can have it.
fn directory_name(file: &Path) -> Option<ClusterName> {
    let file = std::path::absolute(file).ok()?;
    file.parent()?.file_name()?.to_str()?.to_lowercase().replace(['_', '.', ' '], "-").parse().ok()
}

/// Returns a starter blueprint for the cluster `name` on `provider`.
fn template(name: &ClusterName, provider: &str) -> Result<String, Error> {
    // Validate the provider name as a site name, because both follow the same rule.
    if provider.parse::<SiteName>().is_err() {
        return Err(Error::usage(format!("`{provider}` is not a valid provider name")));
    }

    let groups = match provider {
        "ssh" => EXISTING_HOST_GROUPS,
        "metal" => PHYSICAL_HOST_GROUPS,
        "aws" | "gcp" | "azure" | "openstack" => CLOUD_GROUPS,
        _ => PROVISIONED_GROUPS,
    };
    let site = match provider {
        "local" => "Each node is a Debian container on this machine, which requires root",
        "ssh" => "The nodes are existing hosts, reached over SSH",
        "libvirt" => "The nodes are virtual machines on a libvirt host",
        "metal" => "The nodes are physical servers, which Castrum installs through their BMCs",
        "sim" => "The nodes are simulated, for trying out plans",
        _ => "This provider is a `castrum-provider-NAME` executable next to `castrum` or on PATH",
    };
    // Nodes of `local` share this machine, so they have no size.
    let groups = if provider == "local" { groups.replace(SIZE, "") } else { groups.to_owned() };

    let cloud = |settings: &[&str]| {
        TEMPLATE
            .replace(SITE, CLOUD_SITE)
            .replace("boot: 5m", "boot: 10m")
            .replace("@settings@", &settings.join("\n      "))
    };
    let template = match provider {
        "aws" => cloud(&[
            "region: eu-central-1",
            "zones: [eu-central-1a, eu-central-1b, eu-central-1c]",
            "# The free plan of AWS allows only a few types. On that plan, set this one and remove `size` below.",
            "# instanceType: c7i-flex.large",
        ]),
        "gcp" => cloud(&[
            "project: my-project",
            "region: europe-west3",
            "zones: [europe-west3-a, europe-west3-b, europe-west3-c]",
        ]),
        "azure" => cloud(&[
            "subscription: 00000000-0000-0000-0000-000000000000",
            "resourceGroup: my-existing-group",
            "region: germanywestcentral",
            r#"zones: ["1", "2", "3"]"#,
            "# A free subscription has too few public addresses for load balancers. Remove this line before you add nodes.",
            "loadBalancers: false",
        ]),
        "openstack" => cloud(&["# The entry of your clouds.yaml.", "cloud: openstack"]),
        "libvirt" => TEMPLATE.replace(SITE, LIBVIRT_SITE),
        "metal" => TEMPLATE.replace(SITE, METAL_SITE),
        _ => TEMPLATE.to_owned(),
    };

    let is_trial = matches!(provider, "local" | "sim");
    let alerts =
        if is_trial { String::new() } else { format!("\n{ALERTS_COMMENT}\n{}\n", ops::ALERTS_SECTION) };

    Ok(template
        .replace("@alerts@\n", &alerts)
        .replace("@groups@", &groups)
        .replace("@about@", site)
        .replace("@maintenance@", ops::MAINTENANCE_SECTION)
        .replace("@provider@", provider)
        .replace("@name@", name.as_str()))
}

const STACK: &str = "stack: { name: kubernetes }\n";
const PACKAGED_STACK: &str = "stack:
  name: kubernetes
  # This version needs only the package registries. Without this line, a new cluster gets a maintained release from upstream.
  version: @version@
";
const ALERTS_COMMENT: &str =
    "# The receiver of alerts. `castrum explain alerts` describes the others, such as e-mail.";
const SIZE: &str = "    size: { cpus: 2, memory: 4GiB, disk: 20GiB }\n";
const SITE: &str = "  here: { provider: @provider@ }\n";
/// The site of a cloud. `@settings@` stands for the lines that differ between the clouds.
const CLOUD_SITE: &str = "  here:
    provider: @provider@
    settings:
      @settings@
      # CIDR ranges that may administer the cluster. Replace the example with your own address.
      admin: [203.0.113.7/32]
";
const LIBVIRT_SITE: &str = "  here:
    provider: libvirt
    settings:
      uri: qemu:///system
      # An existing storage pool. `virsh pool-list` shows the pools.
      pool: default
";
const METAL_SITE: &str = "  here:
    provider: metal
    settings:
      # This machine's interface on the servers' network.
      interface: eno1
      # The network has a DHCP server already. Otherwise, use `server`.
      dhcp: proxy
";

const TEMPLATE: &str = "\
# This blueprint describes one cluster. Run `castrum validate` to check it, `castrum plan` to preview the changes
# and `castrum apply` to create the cluster. `castrum explain` describes each field.
apiVersion: castrum/v1
name: @name@

# Sites are where nodes run. @about@.
sites:
  here: { provider: @provider@ }

@groups@
# The software to install. Settings are per component, such as `settings: { prometheus: { retention: 7d } }`.
stack: { name: kubernetes }

# How many agents may be updated at the same time. This is the default.
rollout:
  maxUnavailable: 10

# How long to wait before a node is marked as failed.
timeouts:
  boot: 5m
  ready: 3m
  heartbeat: 30s
  drain: 5m

# Additional SSH public keys that may log in to the nodes as the user `castrum`.
access:
  authorizedKeys: []
@alerts@

# When nodes may reboot for their security updates, one at a time: for four hours from this time, in UTC.
@maintenance@
";

const PROVISIONED_GROUPS: &str = "\
groups:
  # Masters run the quorum store and the control plane. Use 1, 3, 5 or 7; 3 tolerate one failure.
  masters:
    role: master
    count: 3
    size: { cpus: 2, memory: 4GiB, disk: 20GiB }
  # Agents run workloads and are reachable only from inside the cluster.
  agents:
    role: agent
    count: 1
    # labels: { tier: gold }
    # disks: [{ size: 100GiB, mount: /data }]
  # Public agents accept traffic from outside the cluster and pass it to workloads.
  public:
    role: public-agent
    count: 1
    # openPorts: [8080/tcp]
";

const CLOUD_GROUPS: &str = "\
# Two machines, for the small quotas of a trial account: 4 vCPUs in all, and no NAT gateway.
# For production, use 3 masters without `schedulable`, add agents, and use 2 public agents.
groups:
  # Masters run the quorum store and the control plane. This one also runs workloads.
  masters:
    role: master
    count: 1
    size: { cpus: 2, memory: 4GiB, disk: 20GiB }
    schedulable: true
  # Agents run workloads and are reachable only from inside the cluster.
  agents:
    role: agent
    count: 0
  # Public agents accept traffic from outside the cluster and pass it to workloads.
  public:
    role: public-agent
    count: 1
";

const EXISTING_HOST_GROUPS: &str = "\
# Replace the example addresses with your own. A machine can also have `user`, `port`, `key` (the path of a
# private key), `hostKey` (a public key; without one it must be in `known_hosts`) and `privateAddress`.
groups:
  # Masters run the quorum store and the control plane. Use 1, 3, 5 or 7; 3 tolerate one failure.
  masters:
    role: master
    machines:
      - { address: 192.0.2.11 }
      - { address: 192.0.2.12 }
      - { address: 192.0.2.13 }
  # Agents run workloads and are reachable only from inside the cluster.
  agents:
    role: agent
    machines:
      - { address: 192.0.2.21 }
  # Public agents accept traffic from outside the cluster and pass it to workloads.
  public:
    role: public-agent
    machines:
      - { address: 192.0.2.31 }
";

const PHYSICAL_HOST_GROUPS: &str = "\
# Replace the example hosts with your own, and put the BMC password in the environment variable `BMC_PASSWORD`.
# Castrum installs only on an empty disk, unless a host has `overwriteDisk: true`.
groups:
  # Masters run the quorum store and the control plane. Use 1, 3, 5 or 7; 3 tolerate one failure.
  masters:
    role: master
    machines:
      - name: server-1
        settings:
          # Redfish. For a self-signed certificate, add `certificateSha256`.
          bmc:
            url: https://198.51.100.11
            username: admin
            password: env:BMC_PASSWORD
          # The port that boots from the network.
          bootMac: \"52:54:00:12:34:01\"
          network: { address: 192.0.2.11/24, gateway: 192.0.2.1, dns: [192.0.2.1] }
      - name: server-2
        settings:
          bmc:
            url: https://198.51.100.12
            username: admin
            password: env:BMC_PASSWORD
          bootMac: \"52:54:00:12:34:02\"
          network: { address: 192.0.2.12/24, gateway: 192.0.2.1, dns: [192.0.2.1] }
      - name: server-3
        settings:
          bmc:
            url: https://198.51.100.13
            username: admin
            password: env:BMC_PASSWORD
          bootMac: \"52:54:00:12:34:03\"
          network: { address: 192.0.2.13/24, gateway: 192.0.2.1, dns: [192.0.2.1] }
  # Agents run workloads and are reachable only from inside the cluster.
  agents:
    role: agent
    machines:
      - name: server-4
        settings:
          # IPMI.
          bmc:
            url: ipmi://198.51.100.21
            username: admin
            password: env:BMC_PASSWORD
          bootMac: \"52:54:00:12:34:04\"
          network: { address: 192.0.2.21/24, gateway: 192.0.2.1, dns: [192.0.2.1] }
";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::validate::tests::validate;

    #[test]
    fn every_template_is_valid_and_formatted() {
        let name: ClusterName = "first".parse().expect("a name");
        for provider in ["local", "ssh", "sim", "aws", "gcp", "azure", "openstack", "libvirt", "metal"] {
            let text = template(&name, provider).expect("a blueprint");
            let verdict = validate("cluster.yaml", text.as_bytes());
            let findings: Vec<_> = verdict.findings.list.iter().map(|finding| &finding.message).collect();
            assert_eq!(findings, [""; 0], "{provider}");
            let document = castrum_config::document::read("cluster.yaml", text.as_bytes());
            assert_eq!(
                castrum_config::document::fmt::format(&document).expect("valid YAML"),
                text,
                "{provider}"
            );
            assert!(!text.contains('@') && text.contains("name: first\n"), "{text}");
            let blueprint = verdict.blueprint.expect("a blueprint");
            assert!(blueprint.maintenance_window().is_some(), "{provider}");
            assert!(blueprint.sites.values().all(|site| site.provider == provider));
            assert_eq!(blueprint.alerts.has_receiver(), !["local", "sim"].contains(&provider), "{provider}");
        }
    }

    /// Uncommenting an example line must not cause an error.
    #[test]
    fn commented_out_examples_are_valid() {
        let name: ClusterName = "first".parse().expect("a name");
        let text = template(&name, "local").expect("a blueprint");
        let text = ["labels:", "disks:", "openPorts:"]
            .iter()
            .fold(text, |text, key| text.replace(&format!("# {key}"), key));
        let verdict = validate("cluster.yaml", text.as_bytes());
        assert_eq!(verdict.findings.list, []);
        assert_eq!(verdict.blueprint.expect("a blueprint").groups["agents"].disks.len(), 1);
    }

    #[test]
    fn invalid_provider_name_is_rejected() {
        let name: ClusterName = "first".parse().expect("a name");
        assert!(template(&name, "x: {").is_err());
    }
}
