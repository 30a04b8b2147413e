//! Evaluates the published table of CIS checks on a running master.

use serde_json::Value;

use crate::world::TestCluster;

const TABLE: &str = include_str!("../../../docs/reference/cis.md");
const NODE: &str = "masters-1";

pub fn published_results_are_true(world: &TestCluster) {
    let kubelet = world.kubectl(&["get", "--raw", &format!("/api/v1/nodes/{NODE}/proxy/configz")]);
    let kubelet: Value = serde_json::from_str(&kubelet).expect("JSON");

    let mut results = Vec::new();
    for row in TABLE.lines().skip_while(|line| !line.starts_with("|--")).skip(1) {
        let cells: Vec<_> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let [_, _, subject, requirements, published, _] = cells[..] else { panic!("{row}") };
        let passes = requirements.split(", ").all(|requirement| holds(world, &kubelet, subject, requirement));
        assert_eq!(passes, published == "pass", "{row}");
        results.push(passes);
    }
    assert_eq!(results.len(), 65);
    assert_eq!(results.iter().filter(|passes| **passes).count(), 64);
}

fn holds(world: &TestCluster, kubelet: &Value, subject: &str, requirement: &str) -> bool {
    let stat = |format: &str| world.exec(NODE, &format!("stat --dereference --printf={format} {subject}"));
    let number = |text: &str, radix| u32::from_str_radix(text, radix).expect("a number");
    let setting = |name: &str| match subject {
        "kubelet" => {
            let field = kubelet["kubeletconfig"].pointer(&format!("/{}", name.replace('.', "/")))?;
            Some(field.to_string().replace('"', ""))
        }
        component => flag(world, component, name),
    };
    let has = |name, item| setting(name).is_some_and(|list| list.split(',').any(|listed| listed == item));

    match requirement.split(' ').collect::<Vec<_>>()[..] {
        ["mode", allowed] => number(&stat("%a"), 8) & !number(allowed, 8) == 0,
        ["owner", account] => stat("%U:%G") == format!("{account}:{account}"),
        [name, "set"] => setting(name).is_some(),
        [name, "unset"] => setting(name).is_none(),
        [name, "has", item] => has(name, item),
        [name, "lacks", item] => !has(name, item),
        [name, ">=", minimum] => setting(name).is_some_and(|value| number(&value, 10) >= number(minimum, 10)),
        _ => panic!("unknown requirement `{requirement}`"),
    }
}

/// The value of a flag of the running process.
fn flag(world: &TestCluster, component: &str, name: &str) -> Option<String> {
    let arguments = world.exec(
        NODE,
        &format!("cat /proc/$(systemctl show --value --property=MainPID castrum-{component})/cmdline"),
    );
    let flags = arguments.rsplit('\0').filter_map(|argument| argument.strip_prefix("--"));
    let mut pairs = flags.map(|flag| flag.split_once('=').unwrap_or((flag, "true")));
    pairs.find(|(own, _)| *own == name).map(|(_, value)| value.to_owned())
}
