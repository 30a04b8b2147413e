//! Tests for cross-field validation.

use castrum_model::backup::Retention;
use castrum_model::diagnostic::Severity;

use crate::blueprint::{Blueprint, Limits};
use crate::check::check;
use crate::document::{Code, Findings, read};

fn valid_blueprint(text: &str) -> (Blueprint, Findings) {
    let checked = check(&read("test.yaml", text.as_bytes())).map_err(|findings| findings.render());
    let checked = checked.expect("a good blueprint");
    (checked.blueprint, checked.warnings)
}

fn codes(text: &str) -> Vec<Code> {
    let findings = check(&read("test.yaml", text.as_bytes())).expect_err("a bad blueprint");
    let errors = findings.list.into_iter().filter(|finding| finding.severity == Severity::Error);
    errors.map(|finding| finding.code).collect()
}

fn blueprint_with_groups(groups: &str) -> String {
    format!("apiVersion: castrum/v1\nname: demo\nsites: {{ here: {{ provider: sim }} }}\ngroups:\n{groups}\n")
}

#[test]
fn examples_are_valid() {
    let examples = [
        include_str!("../../../examples/custom-stack.yaml"),
        include_str!("../../../examples/aws.yaml"),
        include_str!("../../../examples/sim.yaml"),
        include_str!("../../../examples/ssh.yaml"),
    ];
    for example in examples {
        assert_eq!(valid_blueprint(example).1.list, []);
    }
    assert_eq!(valid_blueprint(include_str!("../../../examples/demo.yaml")).0.software.len(), 2);
    let (local, _) = valid_blueprint(include_str!("../../../examples/local.yaml"));
    assert_eq!(local.name.as_str(), "demo");
    let counts: Vec<(&str, u32)> =
        local.groups.iter().map(|(name, group)| (name.as_str(), group.count)).collect();
    assert_eq!(counts, [("agents", 1), ("masters", 1), ("public", 1)]);
}

#[test]
fn omitted_fields_get_their_defaults() {
    let (blueprint, _) = valid_blueprint(&blueprint_with_groups(
        "  masters: { role: master, count: 3 }\n  workers: { role: agent }",
    ));
    let workers = &blueprint.groups["workers"];
    assert_eq!((workers.count, workers.site.as_str()), (1, "here"));
    assert_eq!((workers.size.cpus, workers.size.memory_mib, workers.size.disk_gib), (2, 2048, 20));
    assert_eq!(blueprint.limits, Limits::default());
    assert_eq!(blueprint.stack.name, "kubernetes");
}

#[test]
fn count_defaults_to_the_number_of_machines() {
    let (blueprint, _) = valid_blueprint(include_str!("../../../examples/ssh.yaml"));
    let masters = &blueprint.groups["masters"];
    assert_eq!((masters.count, masters.machines.len()), (3, 3));
    assert_eq!(blueprint.groups["workers"].machines[1].ssh().and_then(|host| host.port), Some(2222));
}

#[test]
fn host_list_holds_either_ssh_hosts_or_uniquely_named_inventory_hosts() {
    let with_agents = |fields: &str| {
        blueprint_with_groups(&format!(
            "  m: {{ role: master, machines: [{{ name: u1 }}] }}\n  w: {{ role: agent, {fields} }}"
        ))
    };
    let (blueprint, _) = valid_blueprint(&with_agents("machines: [{ name: u2, settings: { boot: pxe } }]"));
    assert_eq!(blueprint.groups["w"].machines[0].inventory().expect("a host").settings["boot"], "pxe");
    for (fields, code) in [
        ("machines: [{ name: u1 }]", Code::DuplicateValue),
        ("machines: [{ name: u2, address: h }]", Code::Conflict),
        ("machines: [{ name: u2, user: me }]", Code::Conflict),
        ("machines: [{ address: h, settings: {} }]", Code::Conflict),
        ("machines: [{ name: u2 }, { address: h }]", Code::Conflict),
        ("machines: [{ port: 22 }]", Code::MissingKey),
        ("machines: [u2]", Code::WrongType),
        ("machines: [{ name: u2 }], size: { cpus: 4 }", Code::Conflict),
        ("machines: [{ name: u2 }], disks: [{ size: 1GiB, mount: /data }]", Code::Conflict),
        ("machines: [{ name: u2 }], zones: [a]", Code::Conflict),
    ] {
        assert_eq!(codes(&with_agents(fields)), [code], "{fields}");
    }
}

#[test]
fn image_needs_a_digest_and_exactly_one_location() {
    let with_image = |fields: &str| {
        let site = format!("provider: sim, image: {{ {} }}", fields.replace("DIGEST", &"ab".repeat(32)));
        blueprint_with_groups("  m: { role: master }").replace("provider: sim", &site)
    };
    let (blueprint, _) = valid_blueprint(&with_image("path: i.raw, sha256: DIGEST"));
    assert_eq!(blueprint.sites["here"].image.as_ref().and_then(|image| image.path()), Some("i.raw"));
    for (fields, code) in [
        ("path: i.raw", Code::MissingKey),
        ("sha256: DIGEST", Code::MissingKey),
        ("path: i.raw, sha256: abc", Code::BadValue),
        ("url: 'https://me:secret@h/i.raw', sha256: DIGEST", Code::BadValue),
        ("url: 'https://h/i.raw', path: i.raw, sha256: DIGEST", Code::Conflict),
    ] {
        assert_eq!(codes(&with_image(fields)), [code], "{fields}");
    }
}

#[test]
fn master_count_must_be_1_3_5_or_7() {
    for count in 0..=9 {
        let text = blueprint_with_groups(&format!(
            "  m: {{ role: master, count: {count} }}\n  w: {{ role: agent }}"
        ));
        let checked = check(&read("test.yaml", text.as_bytes()));
        assert_eq!(checked.is_ok(), [1, 3, 5, 7].contains(&count), "{count}");
    }
}

#[test]
fn quorum_check_is_skipped_if_a_count_or_role_is_invalid() {
    assert_eq!(codes(&blueprint_with_groups("  m: { role: master, count: two }")), [Code::WrongType]);
    assert_eq!(codes(&blueprint_with_groups("  m: { role: mastr, count: 2 }")), [Code::BadValue]);
}

#[test]
fn lone_master_without_agents_gets_a_warning() {
    let (_, warnings) = valid_blueprint(&blueprint_with_groups("  m: { role: master }"));
    assert_eq!(warnings.count(Severity::Warning), 1);
    assert!(!warnings.has_errors());
}

#[test]
fn node_names_are_unique_host_names_that_no_group_can_generate() {
    let with_name = |name: &str| {
        let machines =
            format!("{{ address: a, nodeName: db1 }}, {{ address: b, nodeName: {name} }}, {{ address: c }}");
        blueprint_with_groups(&format!("  web: {{ role: master, machines: [{machines}] }}"))
    };
    for name in ["db2.example.org", "web-01", "rack-1"] {
        valid_blueprint(&with_name(name));
    }
    for name in ["db1", "web-3", "DB2", "localhost", "localhost.localdomain", "a..b"] {
        assert_eq!(codes(&with_name(name)).len(), 1, "{name}");
    }
}

#[test]
fn group_is_rejected_if_its_node_names_would_exceed_40_characters() {
    let group = |letters: usize, count: u32| {
        blueprint_with_groups(&format!(
            "  m: {{ role: master }}\n  {}: {{ role: agent, count: {count} }}",
            "w".repeat(letters)
        ))
    };
    valid_blueprint(&group(38, 9));
    assert_eq!(codes(&group(38, 10)), [Code::BadName]);
    assert_eq!(codes(&group(39, 1)), [Code::BadName]);
    assert_eq!(codes(&group(41, 1)), [Code::BadName]);
}

#[test]
fn diagnostics_are_sorted_by_line() {
    let text = blueprint_with_groups(
        "  m: { role: master, count: 2, zones: [a, a] }\n  w: { role: agent, cuont: 1 }",
    );
    let findings = check(&read("test.yaml", text.as_bytes())).expect_err("a bad blueprint");
    let lines: Vec<usize> = findings.list.iter().map(|finding| finding.line).collect();
    assert!(lines.is_sorted(), "{lines:?}");
    assert_eq!(findings.list.len(), 3);
}

#[test]
fn diagnostics_beyond_the_limit_are_only_counted() {
    let keys = (0..500).map(|at| format!("  key{at}: 1")).collect::<Vec<_>>().join("\n");
    let findings =
        check(&read("test.yaml", format!("timeouts:\n{keys}").as_bytes())).expect_err("a bad blueprint");
    assert_eq!(findings.list.len(), 100);
    assert!(findings.omitted >= 400);
    assert!(findings.render().contains("more findings"));
}

#[test]
fn error_is_reported_even_if_earlier_warnings_fill_the_list() {
    let with_unused_sites = |masters: u32| {
        let sites: Vec<_> = (0..150).map(|index| format!("  site{index}: {{ provider: sim }}")).collect();
        let groups = format!("groups:\n  m: {{ role: master, site: site0, count: {masters} }}");
        format!("apiVersion: castrum/v1\nname: demo\nsites:\n{}\n{groups}\n", sites.join("\n"))
    };
    let (_, warnings) = valid_blueprint(&with_unused_sites(3));
    assert_eq!(warnings.count(Severity::Warning), 100);
    assert_eq!(codes(&with_unused_sites(2)), [Code::Quorum]);
}

#[test]
fn bastion_needs_an_address_and_a_provider_that_can_use_it() {
    let with_site =
        |site: &str| blueprint_with_groups("  m: { role: master }").replace("provider: sim", site);
    let (blueprint, _) = valid_blueprint(&with_site("provider: aws, bastion: { address: gate, port: 2222 }"));
    let bastion = blueprint.sites["here"].bastion.as_ref().expect("a bastion");
    assert_eq!(bastion.endpoint(), ("gate".to_owned(), 2222));
    assert_eq!(codes(&with_site("provider: aws, bastion: { user: ops }")), [Code::MissingKey]);
    assert_eq!(codes(&with_site("provider: sim, bastion: { address: gate }")), [Code::Conflict]);
    for provider in ["local", "ssh", "libvirt", "metal"] {
        let site = format!("provider: {provider}, bastion: {{ address: gate }}");
        assert!(valid_blueprint(&with_site(&site)).0.sites["here"].bastion.is_some(), "{provider}");
    }
}

/// A blueprint with extra fields for its only site and for its only group.
fn with_ssh_fields(site: &str, group: &str) -> String {
    blueprint_with_groups(&format!("  m: {{ role: master, {group} }}"))
        .replace("provider: sim", &format!("provider: ssh{site}"))
}

#[test]
fn host_overrides_the_ssh_defaults_of_its_group_and_site() {
    let short = with_ssh_fields(
        ", ssh: { user: site, port: 2200, key: site }",
        "ssh: { user: group }, machines: [{ address: a }, { address: b, user: own }, { address: c, port: 22, key: own }]",
    );
    let long = with_ssh_fields(
        "",
        "machines: [{ address: a, user: group, port: 2200, key: site }, { address: b, user: own, port: 2200, key: site }, \
         { address: c, user: group, port: 22, key: own }]",
    );
    let (blueprint, warnings) = valid_blueprint(&short);
    assert_eq!(blueprint, valid_blueprint(&long).0);
    assert!(warnings.render().contains("`ssh.user` has no effect"), "{}", warnings.render());
}

#[test]
fn duplicate_hosts_are_found_after_ssh_defaults_apply() {
    let hosts = "machines: [{ address: a }, { address: a, port: 2200 }, { address: b }]";
    assert_eq!(codes(&with_ssh_fields(", ssh: { port: 2200 }", hosts)), [Code::DuplicateValue]);
}

#[test]
fn ssh_defaults_without_an_effect_are_refused() {
    for (site, group) in [
        (", ssh: { user: a }", "count: 1"),
        ("", "ssh: { user: a }"),
        ("", "ssh: { user: a }, machines: [{ name: u1 }]"),
        ("", "ssh: { user: a }, machines: [{ address: h, user: b }]"),
        (", ssh: { user: a }", "ssh: { user: b }, machines: [{ address: h }]"),
    ] {
        assert_eq!(codes(&with_ssh_fields(site, group)), [Code::Conflict], "{site} {group}");
    }
}

#[test]
fn spot_machines_are_refused_for_masters() {
    let groups = |spot: bool| {
        blueprint_with_groups(&format!(
            "  m: {{ role: master, settings: {{ spot: {spot} }} }}\n  a: {{ role: agent, settings: {{ spot: true }} }}"
        ))
    };
    valid_blueprint(&groups(false));
    assert_eq!(codes(&groups(true)), [Code::Conflict]);
}

#[test]
fn size_that_the_instance_type_of_the_group_overrides_gets_a_warning() {
    let group = "  m: { role: master, size: { cpus: 8 }, settings: { instanceType: large } }";
    let warnings = valid_blueprint(&blueprint_with_groups(group)).1.render();
    assert!(warnings.contains("`size.cpus` has no effect, because the group sets"), "{warnings}");
}

#[test]
fn zone_names_of_every_cloud_are_valid() {
    let zones = r#"["1", nova, europe-west3-a, eu-central-1a]"#;
    let text = blueprint_with_groups(&format!("  m: {{ role: master, zones: {zones} }}"))
        .replace("provider: sim", &format!("provider: sim, settings: {{ zones: {zones} }}"));
    let (blueprint, _) = valid_blueprint(&text);
    assert_eq!(crate::settings::check_site(&blueprint.sites["here"].settings), []);
    assert_eq!(blueprint.groups["m"].zones, blueprint.sites["here"].common_settings().zones);
}

#[test]
fn zone_with_a_majority_of_the_masters_is_a_warning() {
    let warnings = |site: &str, masters: &str| {
        let text =
            blueprint_with_groups(&format!("  m: {{ role: master, {masters} }}\n  a: {{ role: agent }}"));
        let text = text.replace("provider: sim", &format!("provider: aws, settings: {{ zones: {site} }}"));
        valid_blueprint(&text).1.list.len()
    };
    assert_eq!(warnings("[a, b]", "count: 3"), 1);
    assert_eq!(warnings("[a, b, c]", "count: 5"), 0);
    assert_eq!(warnings("[a, b, c]", "count: 3, zones: [c]"), 1);
    assert_eq!(warnings("[]", "count: 3"), 0);
}

#[test]
fn remote_mirror_without_tls_is_a_warning() {
    for (url, warnings) in [("http://mirror.test", 1), ("https://mirror.test", 0), ("http://127.0.0.1:80", 0)]
    {
        let rest = format!(
            "  m: {{ role: master, count: 3 }}\n  a: {{ role: agent }}\nstack: {{ mirrors: {{ etcd: '{url}' }} }}"
        );
        assert_eq!(valid_blueprint(&blueprint_with_groups(&rest)).1.list.len(), warnings, "{url}");
    }
}

fn blueprint_with_backup(fields: &str) -> String {
    let base = blueprint_with_groups("  masters: { role: master }");
    format!("{base}state: {{ url: s3://ours/state }}\nbackup: {{ {fields} }}\n")
}

#[test]
fn written_retention_replaces_the_whole_default() {
    let keep = |fields: &str| valid_blueprint(&blueprint_with_backup(fields)).0.backup.unwrap().keep;
    assert_eq!(keep("to: s3://ours/state-backups"), Retention { last: 3, daily: 7, weekly: 4, monthly: 6 });
    assert_eq!(keep("to: gs://ours, keep: { daily: 2 }"), Retention { daily: 2, ..Retention::default() });
}

#[test]
fn hint_names_a_trailing_slash() {
    let text = blueprint_with_backup("to: s3://b/prod/");
    let shown = check(&read("test.yaml", text.as_bytes())).unwrap_err().render();
    assert!(shown.contains("remove the trailing slash"), "{shown}");
}

#[test]
fn unusable_backup_section_has_one_error_that_shows_no_secret() {
    for (fields, code) in [
        ("to: s3://ours", Code::Conflict),
        ("to: s3://ours/state", Code::Conflict),
        ("to: s3://ours/state/backups", Code::Conflict),
        ("to: gs://b, region: north", Code::Conflict),
        ("to: s3://b, keep: {}", Code::BadValue),
        ("to: s3://b, keep: 3", Code::WrongType),
        ("to: s3://b, endpoint: 'https://127.0.0.2:9000'", Code::BadValue),
        ("to: s3://b, credentials: 'generated:a'", Code::BadSecret),
        ("to: s3://b, credentials: 'id:hunter2'", Code::BadSecret),
        ("to: s3://b, credentials: { key: hunter2 }", Code::BadSecret),
        ("to: 's3://id:a/hunter2@b'", Code::BadSecret),
    ] {
        let text = blueprint_with_backup(fields);
        assert_eq!(codes(&text), [code], "{fields}");

        let shown = check(&read("test.yaml", text.as_bytes())).unwrap_err().render();
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}
