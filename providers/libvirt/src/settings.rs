//! The settings of a site and its groups.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::time::Duration;

use castrum_model::network::parse_cidr;
use castrum_model::resource::MachineSettings;
use castrum_model::settings::{self, SettingProblem, check_prefix};
use castrum_provider::settings::{parse, schema};
use castrum_provider::{AssignedAddresses, SettingsSchema, Validation, ValidationRequest};
use ipnet::Ipv4Net;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::{Result, invalid};

const DEFAULT_URI: &str = "qemu:///system";
const DEFAULT_POOL: &str = "default";
const DEFAULT_SHUTDOWN_SECONDS: u64 = 60;
/// The settings that take effect only when a machine is created.
const MACHINE_SETTINGS: [&str; 4] = ["accelerator", "bridge", "dns", "gateway"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Accelerator {
    #[default]
    Auto,
    Kvm,
    Emulation,
}

/// The hypervisors and the network of a site.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct RawSettings {
    /// The libvirt URI of the site's only hypervisor, such as `qemu+ssh://admin@kvm1/system`.
    #[schemars(extend("default" = DEFAULT_URI))]
    uri: Option<String>,
    /// Several hypervisors, by zone name. Replaces `uri`, and needs `bridge`.
    #[schemars(extend("minProperties" = 1, "propertyNames" = {"pattern": "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$"}))]
    hypervisors: BTreeMap<String, RawHypervisor>,
    /// The existing storage pool for all disks. Its type must be `dir`, `fs` or `netfs`.
    #[schemars(length(min = 1), extend("default" = DEFAULT_POOL))]
    pool: Option<String>,
    /// How guests run. `auto` uses KVM if the hypervisor has it, and the much slower emulation otherwise.
    accelerator: Accelerator,
    /// The IPv4 range of the nodes' network. Required with `bridge`. For a NAT network, the default is a free range in
    /// 10.0.0.0/8.
    cidr: Option<String>,
    /// An existing bridge on each hypervisor to attach the machines to. By default, Castrum creates a NAT network.
    #[schemars(pattern("^[A-Za-z0-9_.-]{1,15}$"))]
    bridge: Option<String>,
    /// The addresses in `cidr` that are reserved for nodes, as in `10.90.0.100-10.90.0.149`. Required with `bridge`.
    addresses: Option<String>,
    /// The default gateway on `bridge`. Without it, nodes reach only `cidr`.
    gateway: Option<String>,
    /// The IPv4 addresses of the nodes' DNS servers. On a NAT network, the default is the hypervisor.
    dns: Vec<String>,
    /// How long a machine may take to shut down before its power is cut.
    #[schemars(range(max = 100), extend("default" = DEFAULT_SHUTDOWN_SECONDS))]
    shutdown_seconds: Option<u64>,
    /// The IPv4 and IPv6 ranges from which operators reach the Kubernetes API and the other `admin` ports without SSH.
    #[serde(rename = "admin")]
    _admin: Vec<String>,
}

/// One hypervisor.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawHypervisor {
    /// The hypervisor's libvirt URI.
    uri: String,
    /// The hypervisor's storage pool, if it differs from the site's `pool`.
    #[schemars(length(min = 1))]
    pool: Option<String>,
}

/// The settings of a group's machines.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupSettings<'a> {
    /// `host-passthrough`, `host-model`, or a model from `virsh cpu-models x86_64`. The default is `host-passthrough` with
    /// KVM, and a generic x86-64-v2 CPU with emulation.
    #[schemars(pattern("^[A-Za-z0-9_.-]+$"))]
    pub cpu_model: Option<&'a str>,
}

/// Where to find a hypervisor and its storage.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    /// Empty if the site has no zones.
    pub zone: String,
    pub uri: String,
    pub pool: String,
}

/// The addressing of the network that machines are attached to.
#[derive(Debug, Clone)]
pub(crate) struct Addressing {
    pub range: Ipv4Net,
    pub addresses: RangeInclusive<Ipv4Addr>,
    pub gateway: Option<Ipv4Addr>,
}

#[derive(Debug, Clone)]
pub(crate) struct Bridge {
    pub name: String,
    pub addressing: Addressing,
}

#[derive(Debug)]
pub(crate) struct Settings {
    /// Sorted by zone, and never empty.
    pub endpoints: Vec<Endpoint>,
    pub accelerator: Accelerator,
    /// `None`: the provider creates a NAT network.
    pub bridge: Option<Bridge>,
    pub dns: Vec<Ipv4Addr>,
    pub shutdown_timeout: Duration,
    pub for_new_machines: MachineSettings,
}

impl Settings {
    pub(crate) fn parse(values: &settings::Settings) -> Result<Self> {
        let raw: RawSettings = parse("the site", values)?;
        let mut problems = Vec::new();
        let settings = raw.resolve(values, &mut problems);
        match problems.into_iter().next() {
            Some(problem) => Err(invalid(problem.message, problem.hint.unwrap_or_default())),
            None => Ok(settings),
        }
    }

    pub(crate) fn zones(&self) -> Vec<String> {
        self.endpoints.iter().map(|endpoint| endpoint.zone.clone()).filter(|zone| !zone.is_empty()).collect()
    }
}

impl RawSettings {
    fn resolve(&self, values: &settings::Settings, problems: &mut Vec<SettingProblem>) -> Settings {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let machine_settings =
            MACHINE_SETTINGS.into_iter().filter_map(|name| Some((name.to_owned(), text(values.get(name)?))));
        Settings {
            endpoints: self.endpoints(problems),
            accelerator: self.accelerator,
            bridge: self.bridge(problems),
            dns: self.dns.iter().filter_map(|server| address("dns", server, problems)).collect(),
            shutdown_timeout: Duration::from_secs(self.shutdown_seconds.unwrap_or(DEFAULT_SHUTDOWN_SECONDS)),
            for_new_machines: machine_settings.collect(),
        }
    }

    fn endpoints(&self, problems: &mut Vec<SettingProblem>) -> Vec<Endpoint> {
        if self.uri.is_some() && !self.hypervisors.is_empty() {
            problems.push(SettingProblem::new("uri", "`uri` and `hypervisors` are both set", "remove `uri`"));
        }
        let mut endpoint = |zone: &str, uri: &str, pool: Option<&str>| {
            if let Some(mut problem) = uri_problem(uri) {
                if !zone.is_empty() {
                    problem.path = ["hypervisors", zone, "uri"].map(str::to_owned).into();
                }
                problems.push(problem);
            }
            let pool = pool.or(self.pool.as_deref()).unwrap_or(DEFAULT_POOL);
            Endpoint { zone: zone.to_owned(), uri: uri.to_owned(), pool: pool.to_owned() }
        };
        if self.hypervisors.is_empty() {
            return vec![endpoint("", self.uri.as_deref().unwrap_or(DEFAULT_URI), None)];
        }
        self.hypervisors.iter().map(|(zone, host)| endpoint(zone, &host.uri, host.pool.as_deref())).collect()
    }

    fn bridge(&self, problems: &mut Vec<SettingProblem>) -> Option<Bridge> {
        let Some(name) = self.bridge.clone() else {
            let needs_bridge = [
                ("addresses", self.addresses.is_some()),
                ("gateway", self.gateway.is_some()),
                ("hypervisors", self.hypervisors.len() > 1),
            ];
            for (name, _) in needs_bridge.into_iter().filter(|(_, is_set)| *is_set) {
                let hint = "set `bridge` to an existing bridge; a NAT network has one hypervisor and fixed addressing";
                problems.push(SettingProblem::new(name, format!("`{name}` needs `bridge`"), hint));
            }
            problems
                .extend(self.cidr.as_deref().and_then(|cidr| check_prefix("cidr", &cidr.into(), 16..=27)));
            return None;
        };

        let (Some(range), Some(addresses)) = (self.cidr.as_deref().and_then(parse_cidr), &self.addresses)
        else {
            let hint =
                "set `cidr` to the range of the bridge's network, and `addresses` to an unused part of it";
            let message = "`bridge` needs a valid `cidr` and `addresses`";
            problems.push(SettingProblem::new("bridge", message, hint));
            return None;
        };

        let is_host = |address: &Ipv4Addr| range.network() < *address && *address < range.broadcast();
        let gateway = self.gateway.as_ref().and_then(|gateway| address("gateway", gateway, problems));
        if let Some(gateway) = gateway.filter(|gateway| !is_host(gateway)) {
            let expected = format!("an address in {range}");
            problems.push(SettingProblem::malformed("gateway", &gateway.to_string().into(), &expected));
        }

        let parsed = addresses
            .split_once('-')
            .and_then(|(first, last)| Some(first.trim().parse().ok()?..=last.trim().parse().ok()?))
            .filter(|span| is_host(span.start()) && is_host(span.end()) && !span.is_empty())
            .filter(|span| gateway.is_none_or(|gateway| !span.contains(&gateway)));
        if parsed.is_none() {
            let expected = format!("`FIRST-LAST`, a span of addresses in {range} without the gateway");
            problems.push(SettingProblem::malformed("addresses", &addresses.as_str().into(), &expected));
        }

        Some(Bridge { name, addressing: Addressing { range, addresses: parsed?, gateway } })
    }
}

fn uri_problem(uri: &str) -> Option<SettingProblem> {
    let user_info = uri.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
    if user_info.is_some_and(|(user_info, _)| user_info.contains(':')) {
        let message = "`uri` must not contain a password";
        return Some(SettingProblem::new("uri", message, "log in with an SSH key"));
    }
    let expected = "a URI such as `qemu:///system` or `qemu+ssh://USER@HOST/system`";
    let is_qemu = uri.starts_with("qemu:") || uri.starts_with("qemu+");
    (!is_qemu).then(|| SettingProblem::malformed("uri", &uri.into(), expected))
}

fn address(name: &str, text: &str, problems: &mut Vec<SettingProblem>) -> Option<Ipv4Addr> {
    text.parse()
        .map_err(|_| problems.push(SettingProblem::malformed(name, &text.into(), "an IPv4 address")))
        .ok()
}

/// Publishes the schemas, and reports the problems that they cannot express.
pub(crate) fn validate(request: &ValidationRequest) -> Validation {
    let site = Some(schema::<RawSettings>());
    let group = Some(schema::<GroupSettings<'_>>());
    let schema = SettingsSchema { site, group, host: None };
    let mut validation = Validation { schema, image_sources: true, ..Validation::default() };

    let Ok(raw) = parse::<RawSettings>("the site", &request.settings) else { return validation };
    let settings = raw.resolve(&request.settings, &mut validation.problems);
    let zones = settings.zones();
    for zone in request.zones.iter().filter(|zone| !zones.contains(zone)) {
        let message = format!("a group uses the zone `{zone}`, but the site has no hypervisor of that name");
        validation.problems.push(SettingProblem::new("hypervisors", message, "add it to `hypervisors`"));
    }

    validation.ranges.extend(raw.cidr.as_deref().and_then(parse_cidr).map(|range| range.to_string()));
    if let Some(bridge) = settings.bridge {
        let (first, last) = bridge.addressing.addresses.into_inner();
        let path = vec!["addresses".to_owned()];
        validation.addresses.push(AssignedAddresses { first, last, host: None, path });
    }

    if raw.bridge.is_none() {
        validation.default_pool = Some("10.0.0.0/8".to_owned());
        validation.creates_network = true;
        validation.isolated = Some(SettingProblem::new(
            "bridge",
            "a libvirt NAT network accepts connections only from its hypervisor",
            "set `bridge` to an existing bridge on a routed network, with `cidr`, `addresses` and `gateway`",
        ));
    }
    validation
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn problems(settings: Value, zones: &[&str]) -> Vec<String> {
        let request = ValidationRequest {
            settings: serde_json::from_value(settings).unwrap(),
            zones: zones.iter().map(ToString::to_string).collect(),
            ..ValidationRequest::default()
        };
        validate(&request).problems.into_iter().map(|problem| problem.path.join(".")).collect()
    }

    fn bridged() -> Value {
        json!({
            "bridge": "br0", "cidr": "10.90.0.0/24", "gateway": "10.90.0.1", "dns": ["10.90.0.2"],
            "addresses": "10.90.0.100-10.90.0.149",
            "hypervisors": { "a": { "uri": "qemu:///system" }, "b": { "uri": "qemu+ssh://b/system", "pool": "fast" } },
        })
    }

    #[test]
    fn hypervisors_are_zones() {
        assert_eq!(problems(bridged(), &["a", "b"]), [""; 0]);
        assert_eq!(problems(bridged(), &["c"]), ["hypervisors"]);
        let settings = Settings::parse(&serde_json::from_value(bridged()).unwrap()).unwrap();
        let pools: Vec<_> = settings.endpoints.iter().map(|endpoint| endpoint.pool.as_str()).collect();
        assert_eq!(settings.zones(), ["a", "b"]);
        assert_eq!(pools, ["default", "fast"]);
    }

    #[test]
    fn bridge_is_shared_with_other_sites_and_nat_is_isolated() {
        let validated = |settings: Value| {
            let settings = serde_json::from_value(settings).unwrap();
            validate(&ValidationRequest { settings, ..ValidationRequest::default() })
        };
        let bridge = validated(bridged());
        let nat = validated(json!({}));
        assert!(!bridge.creates_network && bridge.isolated.is_none());
        assert_eq!(bridge.ranges, ["10.90.0.0/24"]);
        assert_eq!(bridge.addresses[0].last, Ipv4Addr::new(10, 90, 0, 149));
        assert!(nat.creates_network && nat.isolated.is_some());
    }

    #[test]
    fn inconsistent_settings_are_reported() {
        for (name, value, expected) in [
            ("addresses", json!("10.90.0.1-10.90.0.9"), "addresses"),
            ("addresses", json!("10.90.0.100-10.90.1.9"), "addresses"),
            ("addresses", json!("10.90.0.100-10.90.0.99"), "addresses"),
            ("gateway", json!("10.91.0.1"), "gateway"),
            ("dns", json!(["dns.example.com"]), "dns"),
            ("uri", json!("qemu:///system"), "uri"),
            ("cidr", Value::Null, "bridge"),
            ("bridge", Value::Null, "addresses gateway hypervisors"),
            ("hypervisors", json!({ "a": { "uri": "xen:///" } }), "hypervisors.a.uri"),
        ] {
            let mut settings = bridged();
            settings[name] = value;
            assert_eq!(problems(settings, &[]).join(" "), expected, "{name}");
        }
    }

    #[test]
    fn schema_violations_are_left_to_the_caller() {
        assert_eq!(problems(json!({ "pool": 7, "colour": "red" }), &[]), [""; 0]);
    }

    #[test]
    fn uri_with_a_password_is_refused_without_repeating_it() {
        let problem = uri_problem("qemu+ssh://root:secret@kvm1:22/system").unwrap();
        assert!(!problem.message.contains("secret"));
        assert!(uri_problem("qemu+ssh://root@kvm1:22/system").is_none());
    }
}
