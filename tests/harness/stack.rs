//! A small test stack shaped like a real one: a quorum store, container runtimes, a pool that can
//! drain its nodes, and components that depend on the pool.

use castrum_config::stack::{Stack, StackFiles};

/// The directory of the example stack, for a blueprint's `stack.name`.
pub const EXAMPLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../blueprints/examples/stack");

const STACK: &str = r#"
apiVersion: castrum.stack/v2
name: sample
version: 1.0.0
description: A small stack for tests.
components:
  store:
    category: cluster-management
    description: The quorum store.
    roles: [master]
    quorum: true
    source: {deb: {packages: [store]}}
    account: castrum-store
    directories: [{path: /var/lib/castrum/store, mode: "0700"}]
    ports: [{number: 2379, protocol: tcp, from: cluster, purpose: clients}]
    settings: {quota: {description: The storage quota., default: 10}}
    config: {store.yaml: store.hbs}
    bootstrapConfig: {members: members.hbs}
    unit: unit.hbs
    restartOn: {nodeCertificate: false}
    members: {add: script.hbs, promote: script.hbs, remove: script.hbs}
    checks:
      - {name: quorum, description: A majority agrees., assert: {tcp: "127.0.0.1:2379"}}
      - {name: members, description: Every member has started., upgradeGate: true, every: 5, assert: {tcp: "127.0.0.1:2380"}}
    backup: {engine: store, snapshot: script.hbs, verify: script.hbs, restore: script.hbs}
  runtime:
    category: container-runtimes
    description: Runs containers.
    roles: [master, agent, public-agent]
    source: {deb: {packages: [runtime]}}
    settings: {level: {description: The log level., default: 1}}
    config: {runtime.toml: runtime.hbs}
    unit: unit.hbs
    restartOn: {nodeCertificate: false}
    checks: [{name: answers, description: It answers., assert: {exec: ["true"]}}]
  engine:
    category: container-runtimes
    description: The container API.
    roles: [master, agent, public-agent]
    requires: [runtime]
    source: {deb: {packages: [engine]}}
    account: castrum-engine
    unit: unit.hbs
    restartOn: {nodeCertificate: false}
    checks: [{name: answers, description: It answers., assert: {exec: ["true"]}}]
  pool:
    category: container-orchestration
    description: All engines in one pool.
    roles: [master, agent, public-agent]
    requires: [engine, store]
    availability: {set: drain.hbs, remove: drain.hbs}
    checks: [{name: member, description: It is a member., assert: {http: {url: "http://{{node.address}}/"}}}]
  net:
    category: networking
    description: The network between services.
    roles: [master]
    requires: [pool]
    checks: [{name: there, description: It is there., assert: {exec: ["true"]}}]
  gauge:
    category: logging-and-metrics
    description: Measures the machine.
    roles: [master, agent, public-agent]
    source: {deb: {packages: [gauge]}}
    unit: unit.hbs
    restartOn: {nodeCertificate: false}
    checks: [{name: measures, description: It measures., assert: {tcp: "{{node.address}}:9100"}}]
  panel:
    category: logging-and-metrics
    description: Shows the metrics.
    roles: [master]
    requires: [gauge]
    source: {deb: {packages: [panel]}}
    config: {targets.yaml: targets.hbs}
    unit: unit.hbs
    restartOn: {nodeCertificate: false}
    checks: [{name: shows, description: It shows., assert: {tcp: "127.0.0.1:9090"}}]
  edge:
    category: networking
    description: The public ingress.
    roles: [public-agent]
    requires: [pool]
    source: {deb: {packages: [edge]}}
    ports: [{number: 443, protocol: tcp, from: outside, purpose: public traffic}]
    settings: {page: {description: The page to serve., default: welcome}}
    config: {edge.conf: edge.hbs}
    unit: unit.hbs
    restartOn: {nodeCertificate: false}
    checks: [{name: answers, description: It answers., assert: {tcp: "127.0.0.1:443"}}]
"#;

/// The files of the stack.
pub fn files() -> StackFiles {
    let files = [
        ("stack.yaml", STACK),
        ("store.hbs", "quota: {{settings.quota}}\n"),
        ("members.hbs", "{{node.name}} {{existing}}\n{{#each members}}- {{name}}={{address}}\n{{/each}}"),
        ("drain.hbs", "echo workloads 0\n"),
        ("edge.hbs", "page = {{settings.page}}\nnode = {{node.name}}\n"),
        ("script.hbs", "for {{node.name}} of {{#each masters}}{{name}} {{/each}}"),
        ("runtime.hbs", "level = {{settings.level}}\nnode = {{node.name}}\n"),
        ("targets.hbs", "targets:\n{{#each nodes}}- {{address}}\n{{/each}}"),
        ("unit.hbs", "[Service]\nExecStart={{store}}/run --config {{config}}\nType=notify\n"),
    ];
    files.into_iter().map(|(path, text)| (path.to_owned(), text.to_owned())).collect()
}

/// The test stack with `store` and `gauge` reading the node's certificate at startup. They declare nothing, and
/// rely on the default of `restartOn`.
pub fn stack_with_certificates() -> Stack {
    let mut files = files();
    let reads = "[Service]\nExecStart={{store}}/run\nLoadCredential=node.crt:{{pki}}/node.crt\n";
    files.insert("reads.hbs".to_owned(), reads.to_owned());
    let text = files.get_mut("stack.yaml").expect("the stack");
    for component in ["bootstrapConfig: {members: members.hbs}", "source: {deb: {packages: [gauge]}}"] {
        let before = format!("{component}\n    unit: unit.hbs\n    restartOn: {{nodeCertificate: false}}");
        assert!(text.contains(&before), "{component}");
        *text = text.replace(&before, &format!("{component}\n    unit: reads.hbs"));
    }
    Stack::read(&files).expect("the test stack is valid")
}

/// The test stack in which `pool` has a member list, like `store`.
pub fn stack_with_two_member_lists() -> Stack {
    let mut stack = stack();
    add_second_member_list(&mut stack);
    stack
}

pub(crate) fn add_second_member_list(stack: &mut Stack) {
    let scripts = stack.components["store"].members.clone();
    stack.components.get_mut("pool").expect("a component").members = scripts;
}

/// The parsed test stack.
pub fn stack() -> Stack {
    Stack::read(&files()).expect("the test stack is valid")
}

/// The parsed example stack.
pub fn example() -> Stack {
    Stack::read(&castrum_config::stacks::example()).expect("the example stack is valid")
}

/// The version of the built-in stack that needs only the package registries.
pub fn packaged_version() -> String {
    let files = castrum_config::stacks::files("kubernetes").expect("the stack is built in");
    Stack::read(&files).expect("the stack is valid").packaged_version().to_owned()
}
