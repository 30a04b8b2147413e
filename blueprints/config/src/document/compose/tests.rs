//! Tests overlays and variables.

use serde_json::json;

use super::*;
use crate::check::check;
use crate::document::{fmt, read, schema};

const BASE: &str = "\
apiVersion: castrum/v1
name: shop-${var.env}
variables:
  env: { default: dev }
  agents: { default: 2 }
sites:
  here: { provider: sim, settings: { list: [1, 2], text: \"$${var.env} ${HOME} ${var.agents}\" } }
groups:
  masters: { role: master }
  agents:
    role: agent
    count: ${var.agents}
  spare: { role: agent }
";

fn overlay(text: &str, base: &str, inputs: &VariableInputs) -> Document {
    let read_file = |path: &Path| {
        if path == Path::new("envs/base.yaml") {
            Ok(base.into())
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    };
    compose(Path::new("envs/prod.yaml"), format!("extends: base.yaml\n{text}").as_bytes(), inputs, &read_file)
}

fn pair(name: &str, value: &str) -> Vec<(String, String)> {
    vec![(name.to_owned(), value.to_owned())]
}

#[test]
fn overlay_merges_maps_replaces_lists_and_deletes_with_null() {
    let text = "variables: { env: { default: prod } }\nsites: { here: { settings: { list: [3] } } }\ngroups: { spare: null }";
    let document = overlay(text, BASE, &VariableInputs::default());
    assert_eq!(document.findings().list, []);
    let data = document.data().expect("YAML");
    assert_eq!(data["name"], "shop-prod");
    assert_eq!(data["sites"]["here"]["settings"], json!({ "list": [3], "text": "${var.env} ${HOME} 2" }));
    assert_eq!(
        data["groups"],
        json!({ "masters": { "role": "master" }, "agents": { "role": "agent", "count": 2 } })
    );
}

#[test]
fn overlay_may_replace_the_only_reference_and_a_variable_file_may_be_empty() {
    let files = vec![("a.yaml".to_owned(), b"env: a".to_vec()), ("b.yaml".to_owned(), b"# none\n".to_vec())];
    let document = overlay("name: fixed", BASE, &VariableInputs { files, ..VariableInputs::default() });
    assert_eq!(document.findings().list, []);
    assert_eq!(document.variables.keys().collect::<Vec<_>>(), ["agents"]);
}

#[test]
fn argument_overrides_file_which_overrides_environment() {
    let count = |inputs: &VariableInputs| {
        overlay("", BASE, inputs).data().expect("YAML")["groups"]["agents"]["count"].clone()
    };
    let mut inputs = VariableInputs { environment: pair("agents", "3"), ..VariableInputs::default() };
    assert_eq!(count(&inputs), 3);
    inputs.files.push(("vars.yaml".to_owned(), b"agents: 4".to_vec()));
    assert_eq!(count(&inputs), 4);
    inputs.arguments = pair("agents", "5");
    assert_eq!(count(&inputs), 5);
}

#[test]
fn errors_name_the_file_and_line_of_the_value() {
    let none = VariableInputs::default();
    let argument = |name, value| VariableInputs { arguments: pair(name, value), ..none.clone() };
    let file = VariableInputs {
        files: vec![("vars.yaml".to_owned(), b"env: a\nagents: many".to_vec())],
        ..none.clone()
    };
    let edited = |from, to| overlay("", &BASE.replace(from, to), &none);
    let cases = vec![
        (overlay("groups: { spare: { count: x } }", BASE, &none), "envs/prod.yaml:2:", "groups.spare.count"),
        (overlay("groups: { spar: null }", BASE, &none), "envs/prod.yaml:2:", "`groups.spar` has no value"),
        (overlay("groups:", BASE, &none), "envs/prod.yaml:2:", "`groups` has no value"),
        (
            overlay("variables: { env: { default: null } }", BASE, &none),
            "envs/base.yaml:4:",
            "`env` has no value",
        ),
        (overlay("", BASE, &file), "vars.yaml:2:", "groups.agents.count"),
        (overlay("", BASE, &argument("agent", "1")), "--var agent:1:", "did you mean `agents`?"),
        (
            edited("count: ${var.agents}", "count: ${var.size}"),
            "envs/base.yaml:12:",
            "`size` is not declared",
        ),
        (
            overlay("variables: { agent: { default: 9 } }", BASE, &none),
            "envs/prod.yaml:2:",
            "did you mean `agents`?",
        ),
        (
            overlay("name: fixed", BASE, &argument("env", "a")),
            "envs/base.yaml:4:",
            "`--var env` has no effect",
        ),
        (
            edited("count: ${var.agents}", "size: { cpus: ${var.agents} }"),
            "envs/base.yaml:12:",
            "quote a reference",
        ),
        (edited("-${var.env}", "-${var.env"), "envs/base.yaml:2:", "closing `}`"),
        (edited("-${var.env}", ""), "envs/prod.yaml:1:", "needs its own `name`"),
        (overlay("", "extends: base.yaml", &none), "envs/base.yaml:1:", "cycle"),
        (
            overlay("", "extends: gone.yaml", &none),
            "envs/base.yaml:1:",
            "cannot read the base blueprint `envs/gone.yaml`",
        ),
    ];

    for (document, position, message) in cases {
        let text = check(&document).map(drop).expect_err(message).render();
        assert!(text.contains(position) && text.contains(message), "{position} {message}: {text}");
    }
}

#[test]
fn formatter_and_schema_accept_references() {
    let document = read("base.yaml", BASE.as_bytes());
    assert!(fmt::format(&document).expect("YAML").contains("count: ${var.agents}\n"));
    assert!(jsonschema::is_valid(&schema::schema(), &document.data().expect("YAML")));
}
