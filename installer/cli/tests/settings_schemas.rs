//! `validate`, `explain` and `provider check` use the schemas that a provider publishes.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

use serde_json::{Value, json};
use tempfile::TempDir;

const EXAMPLE: &str = include_str!("../../../providers/examples/provider.py");

fn object(properties: &Value, required: &[&str]) -> Value {
    json!({ "type": "object", "additionalProperties": false, "properties": properties, "required": required })
}

/// The verdict of a provider with an inventory, which finds a problem in the host `bad`.
fn rack_verdict() -> Value {
    let password = castrum_provider::settings::schema::<castrum_provider::SecretRef>();
    let url =
        json!({ "type": "string", "description": "The BMC's address.", "examples": ["ipmi://10.0.1.7"] });
    let host = json!({
        "bmc": object(&json!({ "url": url, "password": password }), &["url"]),
        "vlan": { "type": "integer", "minimum": 1, "maximum": 4094, "description": "The VLAN id." },
    });
    json!({
        "schema": {
            "site": object(&json!({ "state": { "type": "string" } }), &[]),
            "group": object(&json!({ "boot": { "enum": ["pxe", "virtual-media"] } }), &[]),
            "host": object(&host, &[]),
        },
        "problems": [],
        "host_problems": { "bad": [{ "path": ["vlan"], "message": "the VLAN is in use" }] },
        "host_warnings": { "odd": [{ "path": ["vlan"], "message": "the VLAN is unusual" }] },
    })
}

/// A directory with the provider `rack`: the example provider, changed to answer validation requests with a given
/// verdict and to copy its input to `input.log`.
struct Project(TempDir);

impl Project {
    fn new(verdict: &Value) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let script = EXAMPLE
            .replace(r#"schema={"site": SITE_SCHEMA}, problems=[]"#, r#"**json.load(open("verdict.json"))"#)
            .replace(
                "respond(message)",
                r#"print(hello, message, file=open("input.log", "a")); respond(message)"#,
            );
        let executable = dir.path().join("castrum-provider-rack");
        std::fs::write(&executable, script).expect("written");
        std::fs::set_permissions(&executable, std::fs::Permissions::from_mode(0o755)).expect("executable");
        std::fs::write(dir.path().join("verdict.json"), verdict.to_string()).expect("written");
        Self(dir)
    }

    /// Writes a blueprint with the site on line 3 and the only group on line 5.
    fn write(&self, site: &str, group: &str) {
        let text = format!(
            "apiVersion: castrum/v1\nname: small\nsites: {{ here: {{ provider: {site} }} }}\ngroups:\n  \
             masters: {{ role: master, {group} }}\nstack: {{ name: kubernetes }}\n"
        );
        std::fs::write(self.0.path().join("cluster.yaml"), text).expect("written");
    }

    fn run(&self, line: &str) -> Output {
        let path = format!("{}:/usr/local/bin:/usr/bin:/bin", self.0.path().display());
        let mut castrum = Command::new(env!("CARGO_BIN_EXE_castrum"));
        castrum
            .args(line.split(' '))
            .current_dir(&self.0)
            .env_clear()
            .env("PATH", path)
            .output()
            .expect("castrum runs")
    }

    /// The errors in a blueprint, each as `PATH: MESSAGE (HINT)`.
    fn errors(&self, site: &str, group: &str) -> Vec<String> {
        self.write(site, group);
        let result: Value = serde_json::from_slice(&self.run("validate -o json").stdout).expect("JSON");
        let findings = result["findings"].as_array().expect("a list").iter();
        let line = |finding: &Value| {
            let [path, message, hint] =
                ["path", "message", "hint"].map(|key| finding[key].as_str().unwrap_or_default());
            format!("{path}: {message} ({hint})")
        };
        findings.filter(|finding| finding["severity"] == "error").map(line).collect()
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

#[test]
fn site_group_and_host_settings_are_checked_against_their_schemas() {
    let group = "settings: { boot: usb }, machines: [{ name: one, settings: { vlan: 0, bmc: {} } }, \
                 { name: bad, settings: { vlan: 7 } }, { name: three, settings: { vlna: 7 } }]";
    assert_eq!(
        Project::new(&rack_verdict()).errors("rack, settings: { stat: x }", group),
        [
            "sites.here.settings.stat: provider `rack` has no setting `stat` (did you mean `state`?)",
            "groups.masters.settings.boot: `usb` is not a valid value for `boot` (use one of `pxe`, `virtual-media`)",
            "groups.masters.machines[0].settings.vlan: `0` is not a valid value for `vlan` (use a whole number from 1 to 4094)",
            "groups.masters.machines[0].settings.bmc.url: provider `rack` needs the host setting `bmc.url` \
             (`bmc.url`: The BMC's address. For example: `ipmi://10.0.1.7`)",
            "groups.masters.machines[1].settings.vlan: the VLAN is in use ()",
            "groups.masters.machines[2].settings.vlna: provider `rack` has no host setting `vlna` (did you mean `vlan`?)",
        ]
    );
}

#[test]
fn host_warning_is_printed_and_is_no_error() {
    let project = Project::new(&rack_verdict());
    assert!(project.errors("rack", "machines: [{ name: odd, settings: { vlan: 1 } }]").is_empty());
    assert!(text(&project.run("validate")).contains("the VLAN is unusual"));
}

#[test]
fn invalid_secret_is_not_printed() {
    let project = Project::new(&rack_verdict());
    for bmc in ["{ url: x, password: hunter2 }", "{ url: x, pasword: hunter2 }", "hunter2"] {
        project.write("rack", &format!("machines: [{{ name: one, settings: {{ vlan: 0, bmc: {bmc} }} }}]"));
        for command in ["validate", "validate -o json", "plan"] {
            let output = project.run(command);
            assert_eq!(output.status.code(), Some(10), "{}", text(&output));
            assert!(
                text(&output).contains("`bmc") && !text(&output).contains("hunter2"),
                "{}",
                text(&output)
            );
        }
    }
}

#[test]
fn groups_must_match_what_the_provider_accepts() {
    let project = Project::new(&rack_verdict());
    let named = "machines: [{ name: one }]";
    let addressed = "machines: [{ address: one }]";
    for (provider, group, part) in [
        ("rack", "count: 1", "needs `machines`"),
        ("rack", addressed, "not an `address`"),
        ("ssh", "count: 1", "needs `machines`"),
        ("ssh", named, "needs the `address`"),
        ("sim", named, "does not accept `machines`"),
        ("sim", addressed, "does not accept `machines`"),
        ("absent", addressed, "does not accept `machines`"),
        ("sim", "settings: { boot: pxe }", "has no group setting `boot`"),
    ] {
        let errors = project.errors(provider, group);
        assert!(matches!(&errors[..], [error] if error.contains(part)), "{provider}, {group}: {errors:?}");
    }
    for provider in ["rack", "absent"] {
        assert_eq!(project.errors(provider, named), [""; 0]);
    }
}

#[test]
fn invalid_schema_gives_a_warning() {
    let project = Project::new(&json!({ "schema": { "site": { "type": "banana" } }, "problems": [] }));
    project.write("rack", "count: 1");
    let output = project.run("validate");
    assert!(output.status.success() && text(&output).contains("have an invalid schema"), "{}", text(&output));
}

#[test]
fn cloud_schema_reports_every_invalid_setting() {
    let schema = castrum_kit::settings::schemas(json!({}), "{}");
    let project = Project::new(&json!({ "schema": schema, "problems": [] }));
    let valid = "admin: [203.0.113.7/32], cidr: 10.1.0.0/16, endpoint: 'http://[::1]:5000', identity: nodes, \
                 instanceType: { master: m7i-flex.large }, region: us-gov-west-1, spot: true, tags: { team: web }, zones: [us-gov-west-1a]";
    assert_eq!(project.errors(&format!("rack, settings: {{ {valid} }}"), "count: 1"), [""; 0]);
    let invalid =
        "jump: host, endpoint: banana, instanceType: { boss: m7i.large, agent: 7 }, spot: 1, tags: { a: [] }";
    let errors = project.errors(&format!("rack, settings: {{ {invalid} }}"), "count: 1");
    let keys: Vec<&str> = errors
        .iter()
        .filter_map(|error| error.split(':').next()?.strip_prefix("sites.here.settings."))
        .collect();
    assert_eq!(keys.join(" "), "admin jump endpoint instanceType.boss instanceType.agent spot tags.a");
}

#[test]
fn explain_describes_the_settings_of_a_provider() {
    let project = Project::new(&rack_verdict());
    for (line, code, part) in [
        ("sites.settings --provider sim", 0, "The machine quota."),
        ("sites.here.settings.latency.boot --provider sim", 0, "[8000,15000]"),
        (
            "sites.settings.components.etcd.tasks --provider sim",
            0,
            "sites.NAME.settings.components.NAME.tasks",
        ),
        ("groups.settings --provider rack", 0, "pxe | virtual-media"),
        ("groups.machines.settings --provider rack", 0, "* bmc.url"),
        ("groups.agents.machines[0].settings.vlan --provider rack", 0, "from 1 to 4094"),
        ("sites.settings", 0, "Add `--provider NAME`"),
        ("sites.settings.sead --provider sim", 64, "did you mean `seed`?"),
        ("groups.settings --provider sim", 64, "has no group settings"),
        ("groups.count --provider sim", 64, "not a provider-specific setting"),
        ("sites.settings --provider absent", 1, "is not installed"),
    ] {
        let output = project.run(&format!("explain {line}"));
        assert_eq!(output.status.code(), Some(code), "{line}: {}", text(&output));
        assert!(text(&output).contains(part), "{line}: {}", text(&output));
    }
    let output = project.run("explain groups.machines.settings.bmc --provider rack -o json");
    let field = serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["field"].take();
    assert_eq!(
        (&field["provider"], &field["path"]),
        (&json!("rack"), &json!("groups.NAME.machines[].settings.bmc"))
    );
    assert_eq!(field["fields"].as_array().map(Vec::len), Some(2));
}

#[test]
fn provider_check_takes_two_hosts_and_their_group_settings_from_a_blueprint() {
    let project = Project::new(&rack_verdict());
    let without_hosts = project.run("provider check rack --setting state=state.json --yes");
    assert!(text(&without_hosts).contains("--file"), "{}", text(&without_hosts));
    let group = "settings: { boot: pxe }, machines: [{ name: one }, { name: two }, { name: three }]";
    project.write("rack, settings: { state: state.json }", group);
    let output =
        project.run("provider check rack --file cluster.yaml --site here --check remove-completely --yes");
    assert!(
        output.status.success() && text(&output).contains("root disk of host `two`"),
        "{}",
        text(&output)
    );
    let input = std::fs::read_to_string(project.0.path().join("input.log")).expect("the provider's input");
    for part in
        ["'hosts': {'masters-1'", "'host': {'name': 'two'", "'group_settings': {'boot': 'pxe'}", "'base_dir'"]
    {
        assert!(input.contains(part), "`{part}` is missing in {input}");
    }
    assert!(!input.contains("'three'"));
}
