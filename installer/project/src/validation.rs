//! Validation that needs more than the blueprint's text: stack settings, provider settings and address overlaps.
//! It uses neither credentials nor the network.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, Group, Site};
use castrum_config::document::{Code, Problem};
use castrum_config::firewall::exposed_platform_ports;
use castrum_config::overlaps::overlaps;
use castrum_config::scheduling::check_scheduling;
use castrum_config::settings::{check_backup, check_site, check_stack, locate};
use castrum_config::stack::{KubernetesComponent, Stack};
use castrum_model::names::{GroupName, SiteName};
use castrum_model::network::parse_cidr;
use castrum_model::resource::ListedHost;
use castrum_model::settings::{SettingProblem, Settings};
use castrum_planner::desired::CloudLayout;
use castrum_provider::{
    EXECUTABLE_PREFIX, Executable, SiteLayout, Validation, ValidationRequest, search_dirs,
};
use castrum_state::keyring::Administrators;
use itertools::Itertools as _;
use serde_json::{Value, json};

use crate::error::{Error, ErrorClass};
use crate::problems::below;
use crate::settings_schema::SchemaChecker;
use crate::{endpoints, providers, site_networks, stack_settings};

const SSH_HOSTS_HINT: &str = "list the existing hosts: `machines: [{ address: 10.0.0.5 }]`";
const NAMED_HOSTS_HINT: &str = "list the hosts by name: `machines: [{ name: rack1-u07, settings: { ... } }]`";

/// Every error in the blueprint's settings, and a warning (`Code::Advice`) for each site that could not be checked
/// and for each of a provider's own warnings. Also returns the answers of the providers, by site.
pub(crate) fn check(blueprint: &Blueprint, stack: &Stack) -> (Vec<Problem>, BTreeMap<SiteName, Validation>) {
    let mut problems = check_stack(&blueprint.stack, stack);
    problems.extend(stack_settings::check_schemas(&blueprint.stack, stack));
    problems.extend(check_scheduling(blueprint, stack));
    problems.extend(check_backup(blueprint, stack));
    problems.extend(stack.check_alerts(&blueprint.stack));
    problems.extend(stack.check_https());
    problems.extend(stack.check_os_updates(blueprint));
    problems.extend(check_administrators(blueprint));

    let mut default_pools = BTreeMap::new();
    let mut answers = BTreeMap::new();
    for (name, site) in &blueprint.sites {
        let answer = ask_provider(&site.provider, name, &request_for(blueprint, name, site));
        let has_inventory = answer.as_ref().ok().map(|validation| validation.schema.host.is_some());
        let groups = groups_of(blueprint, name);
        problems.extend(
            groups.filter_map(|(name, group)| check_machines(&site.provider, has_inventory, name, group)),
        );

        let checked = answer
            .and_then(|validation| Ok((check_settings(blueprint, name, site, &validation)?, validation)));
        let validation = match checked {
            Ok((found, validation)) => {
                problems.extend(found);
                validation
            }
            Err(reason) => {
                let parent = ["sites", name.as_str(), "settings"];
                problems
                    .extend(check_site(&site.settings).into_iter().map(|problem| locate(problem, &parent)));
                problems.push(unchecked_site(name, site, &reason));
                Validation::default()
            }
        };

        if let Some(pool) = validation.default_pool.as_deref().and_then(parse_cidr) {
            default_pools.insert(name.clone(), pool);
        }
        answers.insert(name.clone(), validation);
    }

    problems.extend(overlaps(blueprint, stack, &default_pools));
    problems.extend(site_networks::check(blueprint, &answers, stack.has_wireguard()));
    problems.extend(endpoints::check(blueprint, &answers, stack.has_wireguard()));
    problems.extend(check_ingress_address(blueprint, stack, &answers));
    problems.extend(blueprint.groups.iter().filter_map(|(name, group)| check_open_ports(stack, name, group)));

    if problems.iter().all(|problem| problem.code.is_warning()) {
        for (name, _) in answers.iter().filter(|(_, answer)| answer.firewalls) {
            problems.extend(check_quotas(blueprint, stack, name, &answers));
        }
    }
    (problems, answers)
}

/// Asks a site's provider to count the site's resources against its quotas. This is a second request, because the firewall
/// depends on the `answers` for all other sites.
fn check_quotas(
    blueprint: &Blueprint,
    stack: &Stack,
    name: &SiteName,
    answers: &BTreeMap<SiteName, Validation>,
) -> Vec<Problem> {
    let mut completed = blueprint.clone();
    site_networks::complete_node_ranges(&mut completed, answers);
    let CloudLayout { firewall, load_balancers, machines } = CloudLayout::of(&completed, stack, name);

    let site = &blueprint.sites[name];
    let layout = Some(SiteLayout { firewall, load_balancers, machines });
    let request = ValidationRequest { layout, ..request_for(blueprint, name, site) };
    let answer = match ask_provider(&site.provider, name, &request) {
        Ok(answer) => answer,
        Err(reason) => return vec![unchecked_site(name, site, &reason)],
    };

    let parent = ["sites", name.as_str(), "settings"];
    let errors = answer.problems.into_iter().map(|problem| locate(problem, &parent));
    let warning = |problem| Problem { code: Code::Advice, ..locate(problem, &parent) };
    errors.chain(answer.quota_warnings.into_iter().map(warning)).collect()
}

/// The warning that a site's provider gave no usable answer.
fn unchecked_site(name: &SiteName, site: &Site, reason: &str) -> Problem {
    let message = format!("the settings of site `{name}` were not fully validated: {reason}");
    let hint = unusable_provider_hint(&site.provider, reason);
    Problem::new(&["sites", name.as_str(), "provider"], Code::Advice, message, &hint)
}

fn check_administrators(blueprint: &Blueprint) -> Vec<Problem> {
    let hint = "give each administrator a key of their own, and copy the whole public key";
    let invalid = Administrators::parse(&blueprint.administrators).err().unwrap_or_default();
    invalid
        .iter()
        .map(|entry| Problem::new(&["administrators", &entry.name], Code::BadValue, entry.to_string(), hint))
        .collect()
}

/// Other installers ask their users to open the ports of etcd and the kubelet.
fn check_open_ports(stack: &Stack, name: &GroupName, group: &Group) -> Option<Problem> {
    let ports = exposed_platform_ports(stack, group);
    if ports.is_empty() {
        return None;
    }

    let message = format!("this opens the platform's own {} to everyone", ports.iter().join(", "));
    let hint = "remove it: the nodes reach each other without it, and a site's `settings.admin` opens the API; \
         for a team, name its addresses, as in `6443/tcp from 198.51.100.0/24`";
    Some(Problem::new(&["groups", name.as_str(), "openPorts"], Code::Advice, message, hint))
}

/// Refuses a virtual address that the ingress nodes cannot share. Each node also checks that it is in its own subnet.
fn check_ingress_address(
    blueprint: &Blueprint,
    stack: &Stack,
    answers: &BTreeMap<SiteName, Validation>,
) -> Option<Problem> {
    let address = stack.kubernetes()?.ingress_address(&blueprint.stack)?;
    let name = KubernetesComponent::IngressKeepalived.as_str();
    let refuse = |cause: &str, hint: &str| {
        let message = format!("the virtual address {address} {cause}");
        Some(Problem::new(&["stack", "settings", name, "address"], Code::Conflict, message, hint))
    };

    let groups = blueprint.groups.values().filter(|group| group.count > 0 && group.kind().ingress);
    let mut sites = groups.map(|group| &group.site);
    let Some(site) = sites.next() else {
        return refuse("has no node to hold it", "set `ingress: true` on a group that has nodes");
    };
    if let Some(other) = sites.find(|other| *other != site) {
        let cause = format!("cannot move between the sites `{site}` and `{other}`");
        return refuse(&cause, "remove it, and list every ingress node in DNS");
    }
    let is_cloud = answers.get(site).is_some_and(|answer| answer.firewalls);
    if is_cloud {
        let cause = format!("cannot move in the cloud network of site `{site}`");
        return refuse(&cause, "remove it, and use the site's load balancer");
    }

    stack.kubernetes()?.virtual_address(&blueprint.stack)?;
    let [own, api] =
        [name, KubernetesComponent::Keepalived.as_str()].map(|name| stack.settings(name, &blueprint.stack));
    let key = ["address", "routerId"].into_iter().find(|key| own.get(*key) == api.get(*key))?;
    let hint = format!("change `stack.settings.{name}.{key}`");
    refuse(&format!("has the same `{key}` as that of the API"), &hint)
}

/// Whether `problem` is the warning that a site's provider could not validate its settings.
///
/// Only `castrum validate` prints this warning. Other commands start the provider and report its error instead.
pub(crate) fn is_unchecked_site(problem: &Problem) -> bool {
    problem.code == Code::Advice
        && matches!(problem.keys.as_slice(), [section, _, key] if section == "sites" && key == "provider")
}

/// Rejects invalid `--setting` arguments of `provider check`.
pub fn check_arguments(provider: &str, site: &SiteName, request: &ValidationRequest) -> Result<(), Error> {
    // Opening the provider reports why it gave no answer.
    let Ok(validation) = ask_provider(provider, site, request) else { return Ok(()) };
    if validation.schema.host.is_some() {
        let error = Error::usage(format!("provider `{provider}` needs hosts to run the checks on"));
        return Err(error.hint("list two hosts in a blueprint, and pass `--file FILE --site NAME`"));
    }
    let problems = site_problems(provider, &request.settings, &validation).map_err(Error::other)?;
    if problems.is_empty() {
        return Ok(());
    }
    let message = problems.iter().map(|problem| &problem.message).join("; ");
    let error = Error::new(ErrorClass::InvalidBlueprint, message);
    Err(error.with_hints(problems.into_iter().filter_map(|problem| problem.hint)))
}

fn groups_of<'a>(
    blueprint: &'a Blueprint,
    site: &'a SiteName,
) -> impl Iterator<Item = (&'a GroupName, &'a Group)> {
    blueprint.groups.iter().filter(move |(_, group)| group.site == *site)
}

pub(crate) fn request_for(blueprint: &Blueprint, name: &SiteName, site: &Site) -> ValidationRequest {
    let hosts = groups_of(blueprint, name).flat_map(|(_, group)| &group.machines);
    ValidationRequest {
        settings: site.settings.clone(),
        zones: blueprint.zones(name),
        groups: groups_of(blueprint, name)
            .map(|(name, group)| (name.clone(), group.settings.clone()))
            .collect(),
        hosts: hosts.filter_map(ListedHost::inventory).cloned().collect(),
        layout: None,
    }
}

/// Checks the settings of a site, its groups and its hosts. Fails if one of the provider's schemas is invalid.
fn check_settings(
    blueprint: &Blueprint,
    name: &SiteName,
    site: &Site,
    validation: &Validation,
) -> Result<Vec<Problem>, String> {
    let provider = site.provider.as_str();
    let schemas = &validation.schema;
    let mut problems =
        below(&["sites", name.as_str(), "settings"], site_problems(provider, &site.settings, validation)?);

    let images = groups_of(blueprint, name).map(|(name, group)| ("groups", name.as_str(), &group.image));
    let images = images.chain([("sites", name.as_str(), &site.image)]);
    for (section, name, _) in images.filter(|(.., image)| image.is_some() && !validation.image_sources) {
        let message = format!("provider `{provider}` cannot boot machines from an image file");
        let hint = "remove `image`, or use a provider that supports it, such as `libvirt` or `metal`";
        problems.push(Problem::new(&[section, name, "image"], Code::Conflict, message, hint));
    }

    let systems = groups_of(blueprint, name).map(|(name, group)| ("groups", name.as_str(), &group.os));
    let systems = systems.chain([("sites", name.as_str(), &site.os)]);
    for (section, name, _) in systems.filter(|(.., os)| os.is_some() && validation.fixed_os) {
        let message = format!("provider `{provider}` cannot choose the operating system of machines");
        let hint = "remove `os`";
        problems.push(Problem::new(&[section, name, "os"], Code::Conflict, message, hint));
    }

    let none = no_settings();
    let checker = |noun, schema| SchemaChecker::new(format!("provider `{provider}`"), noun, schema);
    let group_checker = checker("group setting", schemas.group.as_ref().unwrap_or(&none))?;
    let host_checker = schemas.host.as_ref().map(|schema| checker("host setting", schema)).transpose()?;

    for (name, group) in groups_of(blueprint, name) {
        problems.extend(below(&["groups", name.as_str(), "settings"], group_checker.check(&group.settings)));
        for (index, host) in group.machines.iter().enumerate() {
            let (Some(host), Some(checker)) = (host.inventory(), &host_checker) else { continue };
            let mut found = checker.check(&host.settings);
            let reported = validation.host_problems.get(&host.name).into_iter().flatten();
            add_unreported(&mut found, reported.cloned());
            for warning in validation.host_warnings.get(&host.name).into_iter().flatten() {
                found.push(Problem { code: Code::Advice, ..locate(warning.clone(), &[]) });
            }
            problems
                .extend(below(&["groups", name.as_str(), "machines", &index.to_string(), "settings"], found));
        }
    }
    Ok(problems)
}

/// The problems in a site's settings, with keys that start below the `settings` map.
fn site_problems(
    provider: &str,
    settings: &Settings,
    validation: &Validation,
) -> Result<Vec<Problem>, String> {
    let none = no_settings();
    let schema = validation.schema.site.as_ref().unwrap_or(&none);
    let mut problems =
        SchemaChecker::new(format!("provider `{provider}`"), "setting", schema)?.check(settings);
    add_unreported(&mut problems, validation.problems.iter().cloned());
    add_unreported(&mut problems, check_site(settings));
    Ok(problems)
}

/// The schema that applies if a provider publishes none.
fn no_settings() -> Value {
    json!({ "additionalProperties": false })
}

/// Adds the problems in `more` that concern a value without a problem in `problems`.
fn add_unreported(problems: &mut Vec<Problem>, more: impl IntoIterator<Item = SettingProblem>) {
    let overlap = |one: &[String], other: &[String]| {
        !one.is_empty() && !other.is_empty() && (one.starts_with(other) || other.starts_with(one))
    };
    let is_new = |new: &SettingProblem| !problems.iter().any(|known| overlap(&known.keys, &new.path));
    let added: Vec<Problem> = more.into_iter().filter(is_new).map(|problem| locate(problem, &[])).collect();
    problems.extend(added);
}

/// Checks that a group lists the kind of `machines` that its provider needs. `has_inventory` is `None` if the provider
/// could not be asked.
fn check_machines(
    provider: &str,
    has_inventory: Option<bool>,
    name: &GroupName,
    group: &Group,
) -> Option<Problem> {
    let (code, message, hint) = match (group.machines.first(), provider == "ssh", has_inventory) {
        (Some(ListedHost::Ssh(_)), true, _)
        | (Some(ListedHost::Inventory(_)), false, Some(true) | None)
        | (None, false, Some(false) | None) => return None,
        (None, is_ssh, _) => (
            Code::MissingKey,
            format!("`groups.{name}` needs `machines`, because provider `{provider}` does not create any"),
            if is_ssh { SSH_HOSTS_HINT } else { NAMED_HOSTS_HINT },
        ),
        (Some(_), true, _) => {
            (Code::Conflict, "provider `ssh` needs the `address` of each host".to_owned(), SSH_HOSTS_HINT)
        }
        (Some(_), false, Some(true)) => (
            Code::Conflict,
            format!("provider `{provider}` needs the `name` and `settings` of each host, not an `address`"),
            NAMED_HOSTS_HINT,
        ),
        (Some(_), false, Some(false)) => (
            Code::Conflict,
            format!("provider `{provider}` creates its own machines and does not accept `machines`"),
            "remove `machines`, or use a site whose provider takes a list of hosts, such as `ssh` or `metal`",
        ),
        (Some(_), false, None) => (
            Code::Conflict,
            format!("provider `{provider}` does not accept `machines` with an `address`"),
            "remove `machines`, or use a site with `provider: ssh`",
        ),
    };

    Some(Problem::new(&["groups", name.as_str(), "machines"], code, message, hint))
}

/// Asks a provider for its schemas and its own verdict on a site. The error says why the provider gave no answer.
pub fn ask_provider(
    provider: &str,
    site: &SiteName,
    request: &ValidationRequest,
) -> Result<Validation, String> {
    match provider {
        "ssh" => Ok(castrum_provider_ssh::validate(request)),
        providers::SIM => Ok(castrum_provider_sim::validate(request)),
        _ => validate_with_executable(provider, site, request),
    }
}

fn validate_with_executable(
    provider: &str,
    site: &SiteName,
    request: &ValidationRequest,
) -> Result<Validation, String> {
    let executable = Executable::find(provider, &search_dirs())
        .ok_or_else(|| format!("`{EXECUTABLE_PREFIX}{provider}` is not installed"))?;
    let validate = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let verdict = runtime.block_on(castrum_provider::validate(&executable, site, request));
        verdict.map_err(|failure| failure.message)
    };
    // Use a new thread, because the caller may be inside a Tokio runtime, possibly with simulated time.
    std::thread::scope(|scope| scope.spawn(validate).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn unusable_provider_hint(provider: &str, reason: &str) -> String {
    if Executable::find(provider, &search_dirs()).is_none() {
        return providers::missing_hint(provider);
    }

    // The dynamic loader's message names the library.
    if reason.contains("libvirt.so") {
        "install the libvirt client library: `libvirt0` on Debian and Ubuntu, or `libvirt-libs` on Rocky Linux".to_owned()
    } else {
        "`castrum provider list` shows the installed providers".to_owned()
    }
}
