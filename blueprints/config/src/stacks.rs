//! The stacks that Castrum brings along, as the text of their folders.

use crate::stack::StackFiles;

macro_rules! folder {
    ($root:literal: $($path:literal),+ $(,)?) => {
        &[$(($path, include_str!(concat!("../../stacks/", $root, "/", $path)))),+]
    };
}

/// `stacks/swarm`: etcd, Docker Engine in swarm mode, metrics, admin router and edge proxy.
const SWARM: &[(&str, &str)] = folder!("swarm":
    "stack.yaml",
    "containerd/config.toml.hbs",
    "containerd/unit.service.hbs",
    "docker/check.sh.hbs",
    "docker/daemon.json.hbs",
    "docker/unit.service.hbs",
    "edge/Caddyfile.hbs",
    "edge/unit.service.hbs",
    "etcd/admit.sh.hbs",
    "etcd/etcd.env.hbs",
    "etcd/expel.sh.hbs",
    "etcd/initial.env.hbs",
    "etcd/promote.sh.hbs",
    "etcd/restore.sh.hbs",
    "etcd/take.sh.hbs",
    "etcd/unit.service.hbs",
    "etcd/verify.sh.hbs",
    "node-exporter/unit.service.hbs",
    "node-exporter/web.yaml.hbs",
    "prometheus/prometheus.yaml.hbs",
    "prometheus/unit.service.hbs",
    "router/Caddyfile.hbs",
    "router/index.html.hbs",
    "router/unit.service.hbs",
    "swarm/content.sh.hbs",
    "swarm/engine.sh.hbs",
    "swarm/expel.sh.hbs",
    "swarm/restore.sh.hbs",
    "swarm/still.sh.hbs",
    "swarm/take.sh.hbs",
    "swarm/verify.sh.hbs",
);

/// The names of the stacks.
pub const NAMES: [&str; 1] = ["swarm"];

/// The folder of the stack `name`; `None` if Castrum brings none of that name.
pub fn files(name: &str) -> Option<StackFiles> {
    let folder = match name {
        "swarm" => SWARM,
        _ => return None,
    };
    Some(folder.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::stack::Stack;
    use castrum_model::names::Role;
    use castrum_model::preflight::Lookup;

    #[test]
    fn every_stack_is_valid_and_its_waves_begin_at_one() {
        for name in NAMES {
            let stack = Stack::read(&files(name).expect("a stack")).expect("valid");
            assert_eq!(stack.name, name);
            assert_eq!(stack.waves.values().min(), Some(&1));
        }
    }

    #[test]
    fn every_node_of_the_swarm_is_asked_for_its_name_and_for_the_name_of_its_address() {
        let stack = Stack::read(&files("swarm").expect("a stack")).expect("valid");
        for role in Role::ALL {
            let carried = stack.components.values().filter(|component| component.roles.contains(&role));
            let names: BTreeSet<Lookup> =
                carried.flat_map(|component| component.demands.names.clone()).collect();
            assert_eq!(names, [Lookup::HostName, Lookup::Address].into(), "{role}");
        }
    }
}
