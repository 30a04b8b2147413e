//! Runs `shellcheck` on the scripts of the built-in stack and the example, as a master receives them.

use std::collections::BTreeMap;
use std::process::Command;

use castrum_config::render::{ClusterContext, ComponentInputs, NodeContext, RenderInputs, Renderer};
use castrum_config::stack::Stack;
use castrum_config::{check, document, stacks};
use castrum_model::names::{ClusterId, Role};
use castrum_model::os::Architecture;

const BLUEPRINT: &str = "
apiVersion: castrum/v1
name: lint
sites: {here: {provider: sim}}
groups: {masters: {role: master}}
stack: {settings: {keepalived: {address: 192.0.2.9}}}
";

/// The text of each script, by a file name that shows its component and its template.
fn rendered_scripts(mut stack: Stack, blueprint: &str) -> BTreeMap<String, String> {
    // A manifest has only some kinds of scripts, so all of them become config files.
    for (name, component) in &mut stack.components {
        let scripts = component.template_paths().filter(|path| path.ends_with(".sh.hbs"));
        component.config =
            scripts.map(|path| (format!("{name}:{}", path.replace('/', ":")), path.clone())).collect();
    }

    let blueprint =
        check::check(&document::read("lint.yaml", blueprint.as_bytes())).expect("valid").blueprint;
    let unpinned = ComponentInputs::default();
    let inputs = RenderInputs {
        defaults_version: Some(1),
        cluster: ClusterId::from_bytes([0; 6]),
        name: blueprint.name.clone(),
        components: stack.components.keys().map(|name| (name.clone(), unpinned.clone())).collect(),
        secrets: BTreeMap::new(),
    };
    let nodes = [NodeContext {
        architecture: Architecture::Amd64,
        name: &"masters-1".parse().expect("a name"),
        role: Role::Master,
        address: [192, 0, 2, 1].into(),
        group: "masters",
        site: "here",
        zone: None,
        labels: &BTreeMap::new(),
        taints: &[],
        schedulable: true,
        ingress: false,
        disks: &[],
        instance: None,
        is_load_balanced: true,
        os_update: None,
    }];

    let renderer = Renderer::new(&blueprint, &stack, &inputs).expect("the templates parse");
    let cluster = ClusterContext::new(&nodes);
    let mut session = renderer.session(&cluster);
    let render = |name| session.render(name, &nodes[0]).expect("renders").manifest().config.clone();
    stack.components.keys().flat_map(render).collect()
}

#[test]
fn kubernetes_scripts_pass_shellcheck() {
    assert_clean(Stack::read(&stacks::files("kubernetes").expect("built in")).expect("valid"));
}

#[test]
fn example_scripts_pass_shellcheck() {
    assert_clean(castrum_tests::stack::example());
}

#[test]
fn drain_ignores_the_lease_only_if_leader_election_is_off() {
    for (flags, is_off) in [
        ("{}", false),
        ("{leader-elect: true, profiling: false}", false),
        ("{leader-elect: false}", true),
        ("{leader-elect: 'false'}", true),
    ] {
        let stack = Stack::read(&stacks::files("kubernetes").expect("built in")).expect("valid");
        let settings = format!("kube-controller-manager: {{extraArgs: {flags}}}, keepalived:");
        let scripts = rendered_scripts(stack, &BLUEPRINT.replace("keepalived:", &settings));
        let script = &scripts["kubelet:control-plane:kubelet:set-availability.sh.hbs"];
        assert_eq!(script.contains(r#""$2" --no-leader-election"#), is_off, "{flags}: {script}");
    }
}

fn assert_clean(stack: Stack) {
    let scripts = rendered_scripts(stack, BLUEPRINT);
    assert!(scripts.keys().any(|name| name.ends_with(":etcd:restore.sh.hbs")), "{:?}", scripts.keys());
    let directory = tempfile::tempdir().expect("a directory");
    for (name, text) in &scripts {
        let text = text.trim_start_matches("#!/bin/sh\n");
        // The node agent runs scripts with these options.
        std::fs::write(directory.path().join(name), format!("set -eu\n{text}")).expect("the file is written");
    }

    let output =
        Command::new("shellcheck").arg("--shell=sh").args(scripts.keys()).current_dir(&directory).output();
    let output = output.expect("`make setup-test` installs shellcheck");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}
