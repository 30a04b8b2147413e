//! What the user typed arrives unchanged. Seeded, arbitrary strings go through `env`, `args`, `files` and `secrets`.

use std::collections::BTreeMap;
use std::fs;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use itertools::Itertools as _;
use proptest::collection::vec;
use proptest::sample::select;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use regex::{Captures, Regex};
use serde_json::{Value, json};

use crate::kubernetes::apply;
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{Scenario, TestCluster, scenario};

pub const SCENARIOS: &[Scenario] = &[scenario("typed text", &text_arrives_as_it_was_typed)];

/// YAML reads these as numbers or booleans. The blueprint has them without quotes.
const UNQUOTED: &str = "1234567890123456789 123456789012345678901234567890 0022 089 1.10 1e3 0x1F 1_000 \
    123e4567 0.0000001 1000000 80 no Off y true True";
const QUOTED: [&str; 5] = ["", "pa$$word", "DO $$ BEGIN END $$", "$(date +%s) $(echo $$)", "5 $\u{20ac}"];
/// Each of these means something to YAML, JSON, Helm or Kubernetes.
#[rustfmt::skip]
const PIECES: &[&str] = &[
    "$", "$", "$$", "$(", "(", ")", "a", "1", " ", "\t", "\n", "\r", "\n---\n", "\"", "'", "\\", "\\u0085", "#", ": ", "- ",
    ",", "{{", "}}", "%s", "<no value>", "\u{1b}", "\u{a0}", "\u{e9}", "\u{2028}", "\u{feff}", "\u{1f600}",
];
/// `validate` refuses these characters in values.
const ONLY_IN_SECRETS: &str = "\u{7f}\u{85}\u{ffff}";
const RENDERED_SAMPLES: usize = 200;
/// Each file is a mount, so the pod that runs gets only the first samples.
const RUN_SAMPLES: usize = 50;

/// Prints the arguments, the files and the environment, separated by NUL.
const DUMP: &str = r#"{ printf '%s\0' "$@"; for file in /typed/*; do busybox cat "$file"; printf '\0'; done; busybox cat /proc/$$/environ; } | busybox base64"#;
/// A variable that refers to a later one, and what the program gets.
const REFERENCE: &str = "$(Z) $$(Z) $$$(Z) $(UNSET)";
const EXPANDED: &str = "z $(Z) $z $(UNSET)";

struct Sample {
    text: String,
    /// How the blueprint has it.
    yaml: String,
}

impl Sample {
    fn quoted(text: &str) -> Self {
        let escape = |c: char| match c {
            '"' | '\\' => format!("\\{c}"),
            ' '..='~' => c.to_string(),
            _ => format!("\\U{:08x}", u32::from(c)),
        };
        Self { text: text.to_owned(), yaml: format!("\"{}\"", text.chars().map(escape).join("")) }
    }

    /// A secret with the text, which has several lines if the text has a line break.
    fn secret(&self) -> String {
        if self.text.contains(['\r', '\n']) {
            format!("first\n{}\n{ONLY_IN_SECRETS}\n", self.text)
        } else {
            format!("{ONLY_IN_SECRETS} {}", self.text)
        }
    }
}

fn samples() -> Vec<Sample> {
    let unquoted = UNQUOTED.split(' ').map(|text| Sample { text: text.to_owned(), yaml: text.to_owned() });

    let mut runner = TestRunner::deterministic();
    let strings = vec(select(PIECES), 1..9).prop_map(|pieces| pieces.concat());
    let escaped_reference = Regex::new(r"\$\$\([A-Za-z0-9_.-]+\)").expect("a pattern");
    let arbitrary = std::iter::repeat_with(|| strings.new_tree(&mut runner).expect("a string").current())
        .filter(|text| !escaped_reference.is_match(text))
        .map(|text| Sample::quoted(&text));

    unquoted.chain(QUOTED.map(Sample::quoted)).chain(arbitrary).take(RENDERED_SAMPLES).collect()
}

/// The entries of a flow map that pass `samples` to a container.
fn values(samples: &[Sample]) -> String {
    let map = |prefix: &str| {
        samples
            .iter()
            .enumerate()
            .map(|(index, sample)| format!("{prefix}{index:03}: {}", sample.yaml))
            .join(", ")
    };
    format!(
        "image: '{SYSTEM_IMAGE}', command: [sh, -c, {}, dump], args: [{}], env: {{ A: '{REFERENCE}', Z: z, {} }}, files: {{ {} }}",
        Sample::quoted(DUMP).yaml,
        samples.iter().map(|sample| &sample.yaml).join(", "),
        map("V"),
        map("/typed/"),
    )
}

/// Writes a file for the secret of each sample, and returns the entry's `secrets`.
fn write_secrets(world: &TestCluster, samples: &[Sample]) -> Value {
    let mut references = json!({});
    for (index, sample) in samples.iter().enumerate() {
        let secret = sample.secret();
        let ending = if secret.contains('\n') { "" } else { ["\n", "\r\n"][index % 2] };
        world.write(&format!("typed/{index}"), &format!("{secret}{ending}"));
        references[format!("secrets.S{index:03}")] = json!(format!("file:typed/{index}"));
    }
    references
}

/// Everything that a program gets.
#[derive(Default)]
struct Received {
    args: Vec<String>,
    files: Vec<String>,
    env: BTreeMap<String, String>,
}

impl Received {
    /// What the kubelet would make of the `pod` of a release.
    fn modelled(world: &TestCluster, release: &str, pod: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let container = &pod["containers"][0];
        let list = |key: &str| container[key].as_array().expect("a list").iter();
        let mut received = Self::default();

        let secret = object(world, "secret", release);
        for (name, value) in secret["data"].as_object().expect("data") {
            received.env.insert(name.clone(), decode(&text(value)));
        }
        for variable in list("env") {
            let value = expand(&text(&variable["value"]), &received.env);
            received.env.insert(text(&variable["name"]), value);
        }
        received.args = list("args").map(|arg| expand(&text(arg), &received.env)).collect();

        let files = object(world, "configmap", release);
        let keys = list("volumeMounts").filter_map(|mount| mount["subPath"].as_str());
        received.files = keys.map(|key| text(&files["data"][key])).collect();
        received
    }

    /// The output of [`DUMP`] for `count` samples.
    fn dumped(log: &str, count: usize) -> Self {
        let dump = decode(&log.replace('\n', ""));
        let mut parts = dump.split('\0');
        let args = parts.by_ref().take(count).map(str::to_owned).collect();
        let files = parts.by_ref().take(count).map(str::to_owned).collect();
        let variables = parts.filter_map(|variable| variable.split_once('='));
        Self {
            args,
            files,
            env: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        }
    }

    #[track_caller]
    fn assert_has(&self, samples: &[Sample]) {
        assert_eq!(self.env["A"], EXPANDED);
        for (index, sample) in samples.iter().enumerate() {
            assert_eq!(self.args[index], sample.text, "args");
            assert_eq!(self.files[index], sample.text, "files");
            assert_eq!(self.env[&format!("V{index:03}")], sample.text, "env");
            assert_eq!(self.env[&format!("S{index:03}")], sample.secret(), "secrets");
        }
    }
}

/// Kubernetes turns `$$` into `$`, replaces `$(NAME)` if it knows the name, and garbles a multi-byte character after `$`.
fn expand(text: &str, env: &BTreeMap<String, String>) -> String {
    static TOKEN: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\$\$|\$\(([^)]*)\)|\$[^\x00-\x7f]").expect("a pattern"));

    let replace = |token: &Captures<'_>| match token.get(1) {
        Some(name) => env.get(name.as_str()).cloned().unwrap_or_else(|| token[0].to_owned()),
        None if &token[0] == "$$" => "$".to_owned(),
        None => "(garbled)".to_owned(),
    };
    TOKEN.replace_all(text, replace).into_owned()
}

fn decode(base64: &str) -> String {
    String::from_utf8(BASE64.decode(base64).expect("base64")).expect("UTF-8")
}

fn object(world: &TestCluster, kind: &str, name: &str) -> Value {
    serde_json::from_str(&world.kubectl(&["get", kind, name, "--output=json"])).expect("JSON")
}

/// Applies an app with a values file, a scheduled and a one-off job with inline values, and a chart without a schema.
/// Leaves the blueprint as it was, because the other scenarios edit it as JSON.
fn install(world: &TestCluster, samples: &[Sample]) {
    let original = fs::read_to_string(world.blueprint()).expect("a blueprint");
    let all = values(samples);
    let secrets = write_secrets(world, samples);

    world.write("typed/values.yaml", &format!("{{ replicas: 0, {all} }}"));
    let app = json!({ "chart": "castrum/app", "valuesFiles": ["typed/values.yaml"], "secrets": secrets });
    world.set("software.typed-app", app);
    world.set("software.typed-cron", json!({ "chart": "castrum/job", "values": "CRON", "secrets": secrets }));
    let secrets = write_secrets(world, &samples[..RUN_SAMPLES]);
    world.set("software.typed-job", json!({ "chart": "castrum/job", "values": "JOB", "secrets": secrets }));

    world.write("typed/chart/Chart.yaml", "{ apiVersion: v2, name: typed, version: 1.0.0 }");
    world.write(
        "typed/chart/templates/values.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: typed-chart}\ndata:\n  \
         read: '{{ .Values.id }} {{ .Values.size }} {{ .Values.tag }} {{ .Values.enabled }} {{ .Values.defaultMode }}'\n",
    );
    world.set("software.typed-chart", json!({ "chart": "./typed/chart", "values": "CHART" }));

    world.edit("\"CRON\"", &format!("{{ schedule: '0 0 1 1 *', {all} }}"));
    world.edit("\"JOB\"", &format!("{{ {} }}", values(&samples[..RUN_SAMPLES])));
    world.edit(
        "\"CHART\"",
        "{ id: 1234567890123456789, size: 1000000, tag: 1.10, enabled: no, defaultMode: 0400 }",
    );

    let ran = world.apply();
    world.write("cluster.yaml", &original);
    assert_eq!(ran.code, 0, "`apply` failed\n{}", ran.tail());
}

fn text_arrives_as_it_was_typed(world: &TestCluster) {
    let samples = samples();
    install(world, &samples);

    let app = object(world, "deployment", "typed-app");
    let of_app = Received::modelled(world, "typed-app", &app["spec"]["template"]["spec"]);
    let cron = object(world, "cronjob", "typed-cron");
    let of_cron =
        Received::modelled(world, "typed-cron", &cron["spec"]["jobTemplate"]["spec"]["template"]["spec"]);
    let log = world.kubectl_line("logs --selector=app.kubernetes.io/instance=typed-job --tail=-1");
    let chart = object(world, "configmap", "typed-chart");
    apply(world);

    of_app.assert_has(&samples);
    of_cron.assert_has(&samples);
    Received::dumped(&log, RUN_SAMPLES).assert_has(&samples[..RUN_SAMPLES]);
    assert_eq!(chart["data"]["read"], "1234567890123456789 1000000 1.10 false 256");
}
