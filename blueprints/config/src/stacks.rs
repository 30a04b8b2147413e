//! The built-in stacks, embedded in the binary.

use crate::stack::StackFiles;

macro_rules! embed_dir {
    ($root:literal: $($path:literal),+ $(,)?) => {
        &[$(($path, include_str!(concat!("../../stacks/", $root, "/", $path)))),+]
    };
}

/// `stacks/swarm`: etcd, Docker Engine in swarm mode, metrics, admin router and edge proxy.
const SWARM: &[(&str, &str)] = embed_dir!("swarm":
    "stack.yaml",
    "containerd/config.toml.hbs",
    "containerd/unit.service.hbs",
    "docker/check.sh.hbs",
    "docker/daemon.json.hbs",
    "docker/unit.service.hbs",
    "edge/Caddyfile.hbs",
    "edge/unit.service.hbs",
    "etcd/add-member.sh.hbs",
    "etcd/etcd.env.hbs",
    "etcd/initial.env.hbs",
    "etcd/promote.sh.hbs",
    "etcd/remove-member.sh.hbs",
    "etcd/restore.sh.hbs",
    "etcd/snapshot.sh.hbs",
    "etcd/unit.service.hbs",
    "etcd/verify.sh.hbs",
    "node-exporter/unit.service.hbs",
    "node-exporter/web.yaml.hbs",
    "prometheus/prometheus.yaml.hbs",
    "prometheus/unit.service.hbs",
    "router/Caddyfile.hbs",
    "router/index.html.hbs",
    "router/unit.service.hbs",
    "swarm/consistent-copy.sh.hbs",
    "swarm/content.sh.hbs",
    "swarm/engine.sh.hbs",
    "swarm/remove-member.sh.hbs",
    "swarm/restore.sh.hbs",
    "swarm/snapshot.sh.hbs",
    "swarm/verify.sh.hbs",
);

/// The names of the built-in stacks. The first is the default.
pub const NAMES: [&str; 1] = ["swarm"];

/// Returns the files of the built-in stack `name`, or `None` if there is no such stack.
pub fn files(name: &str) -> Option<StackFiles> {
    let embedded = match name {
        "swarm" => SWARM,
        _ => return None,
    };
    Some(embedded.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::stack::Stack;
    use castrum_model::names::Role;
    use castrum_model::preflight::Lookup;

    #[test]
    fn every_built_in_stack_is_valid() {
        for name in NAMES {
            let stack = Stack::read(&files(name).expect("a stack")).expect("valid");
            assert_eq!(stack.name, name);
            assert_eq!(stack.waves.values().min(), Some(&1));
        }
    }

    #[test]
    fn swarm_requires_forward_and_reverse_name_lookups_on_every_role() {
        let stack = Stack::read(&files("swarm").expect("a stack")).expect("valid");
        for role in Role::ALL {
            let components = stack.components.values().filter(|component| component.roles.contains(&role));
            let names: BTreeSet<Lookup> =
                components.flat_map(|component| component.requirements.names.clone()).collect();
            assert_eq!(names, [Lookup::HostName, Lookup::Address].into(), "{role}");
        }
    }
}
