//! Adds up the machine requirements of the components that a role runs.

use std::collections::BTreeSet;

use castrum_config::blueprint::Blueprint;
use castrum_config::stack::{Component, Reach, ServicePort, Stack};
use castrum_model::manifest::{STATE_DIR, STORE_DIR};
use castrum_model::names::{ComponentName, Role};
use castrum_model::preflight::{ComponentDemands, Conflict, Demands, Served};

use crate::lock::Pins;

#[cfg(test)]
mod tests;

/// A bundle unpacked is about so many times as large as it travels.
const UNPACKED: u64 = 4;
const MIB: u64 = 1 << 20;

/// What the nodes of `role` are asked for.
pub fn of_role(role: Role, blueprint: &Blueprint, stack: &Stack, pins: &Pins) -> Demands {
    let mut demands = Demands { ignored: blueprint.preflight.ignored.clone(), ..Demands::default() };
    for (name, component) in &stack.components {
        let bundle = pins.components.get(name).and_then(|locked| locked.bundle.as_ref());
        let size = bundle.map_or(0, |bundle| bundle.size.div_ceil(MIB));
        let carried = component.roles.contains(&role);
        // Masters hand on what they do not carry themselves.
        if carried || role == Role::Master {
            space(&mut demands, STATE_DIR, size);
        }
        if carried {
            space(&mut demands, STORE_DIR, size * UNPACKED);
            add(&mut demands, name, component);
        }
    }
    demands
}

fn add(demands: &mut Demands, name: &ComponentName, component: &Component) {
    let ComponentDemands { cpus, memory_mib, disk_mib, kernel, names, mtu, conflicts } = &component.demands;
    demands.millicpus += thousandths(*cpus);
    demands.memory_mib += memory_mib;
    space(demands, component.folders.first().map_or(STATE_DIR, |folder| &folder.path), *disk_mib);
    demands.kernel.extend(kernel.iter().cloned());
    demands.names.extend(names);
    demands.mtu = demands.mtu.max(*mtu);
    demands.conflicts.extend(conflicts.iter().cloned());
    demands.conflicts.extend(component.account.as_deref().map(Conflict::with_account));
    let served = |port: &ServicePort| {
        let (port, from) = (port.port(), roles_of(port.from));
        Served { port, component: name.clone(), from }
    };
    demands.ports.extend(component.ports.iter().map(served));
}

fn space(demands: &mut Demands, folder: &str, mib: u64) {
    if mib > 0 {
        *demands.disk_mib.entry(folder.to_owned()).or_default() += mib;
    }
}

/// The roles of nodes that must reach a port. The outside is none of them.
fn roles_of(reach: Reach) -> BTreeSet<Role> {
    match reach {
        Reach::Node | Reach::Outside => BTreeSet::new(),
        Reach::Masters => [Role::Master].into(),
        Reach::Cluster => Role::ALL.into(),
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the reader of stacks takes 0 to 1024 processors only"
)]
fn thousandths(cpus: f64) -> u64 {
    (cpus * 1000.0).round() as u64
}
