//! Adds up the machine requirements of the components that a node runs.

use std::collections::BTreeSet;

use castrum_config::blueprint::{Blueprint, NodeKind};
use castrum_config::stack::{Component, PortScope, Stack};
use castrum_model::manifest::{STATE_DIR, STORE_DIR};
use castrum_model::names::{ComponentName, Role};
use castrum_model::os::Architecture;
use castrum_model::preflight::{ComponentRequirements, Conflict, Platform, Requirements, ServedPort};

use crate::record::Pins;

#[cfg(test)]
mod tests;

/// The approximate ratio of a bundle's unpacked size to its compressed size.
const UNPACK_RATIO: u64 = 4;
const MIB: u64 = 1 << 20;

/// The machine requirements of `kind`.
pub fn for_kind(
    kind: NodeKind,
    architecture: Architecture,
    blueprint: &Blueprint,
    stack: &Stack,
    pins: &Pins,
) -> Requirements {
    let ignored = blueprint.preflight.ignored.clone();
    let platform = Some(platform(kind, architecture, stack, pins));
    let mut requirements = Requirements { ignored, platform, ..Requirements::default() };

    let sites: BTreeSet<_> = blueprint.groups.values().map(|group| &group.site).collect();
    // The tunnel tests its own paths, which do not exist before it starts.
    if sites.len() > 1 && !stack.has_wireguard() {
        requirements.sites =
            blueprint.groups.iter().map(|(name, group)| (name.clone(), group.site.clone())).collect();
    }

    for (name, component) in &stack.components {
        let bundle = pins.components.get(name).and_then(|locked| locked.bundle.as_ref());
        let size = bundle.map_or(0, |bundle| bundle.size.div_ceil(MIB));
        let runs = component.runs_on(kind);

        // Masters also store the bundles of components that they do not run, to serve them to other nodes.
        if runs || kind.role == Role::Master {
            add_disk_space(&mut requirements, STATE_DIR, size);
        }
        if runs {
            add_disk_space(&mut requirements, STORE_DIR, size * UNPACK_RATIO);
            add_component(&mut requirements, name, component, stack.has_wireguard());
        }
    }

    if stack.has_wireguard() {
        requirements.mtu = 0;
    }
    requirements
}

/// The requirements of `kind` on a machine's CPU and operating system.
pub(crate) fn platform(kind: NodeKind, architecture: Architecture, stack: &Stack, pins: &Pins) -> Platform {
    let components = || stack.components.iter().filter(|(_, component)| component.runs_on(kind));
    let programs = components().flat_map(|(_, component)| component.requirements.programs.iter().cloned());
    Platform {
        architecture,
        glibc: components().filter_map(|(name, _)| pins.component(name, architecture)?.glibc).max(),
        // Preflight itself runs `awk`.
        programs: programs.chain(["awk".to_owned()]).collect(),
    }
}

fn add_component(
    requirements: &mut Requirements,
    name: &ComponentName,
    component: &Component,
    has_wireguard: bool,
) {
    let ComponentRequirements { cpus, memory_mib, disk_mib, kernel, recommended, mtu, conflicts, .. } =
        &component.requirements;
    requirements.millicpus += thousandths(*cpus);
    requirements.memory_mib += memory_mib;
    let data_directory = component.directories.first().map_or(STATE_DIR, |directory| &directory.path);
    add_disk_space(requirements, data_directory, *disk_mib);
    requirements.kernel.extend(kernel.iter().cloned());
    requirements.recommended.extend(recommended.iter().cloned());
    requirements.mtu = requirements.mtu.max(*mtu);
    requirements.conflicts.extend(conflicts.iter().cloned());
    requirements.conflicts.extend(component.account.as_deref().map(Conflict::with_account));
    for listed in &component.ports {
        let Some(port) = listed.port() else { continue };
        let from = client_roles(listed.from, has_wireguard);
        match requirements.ports.iter_mut().find(|served| served.port == port && served.component == *name) {
            Some(served) => served.from.extend(from),
            None => requirements.ports.push(ServedPort { port, component: name.clone(), from }),
        }
    }
}

fn add_disk_space(requirements: &mut Requirements, directory: &str, mib: u64) {
    if mib > 0 {
        *requirements.disk_mib.entry(directory.to_owned()).or_default() += mib;
    }
}

/// The roles whose nodes must be able to reach a port. External clients are not checked, nor are ports inside the tunnel.
fn client_roles(scope: PortScope, has_wireguard: bool) -> BTreeSet<Role> {
    match scope {
        PortScope::Node | PortScope::Outside => BTreeSet::new(),
        PortScope::Masters | PortScope::Cluster if has_wireguard => BTreeSet::new(),
        PortScope::Masters => [Role::Master].into(),
        PortScope::Cluster | PortScope::Underlay => Role::ALL.into(),
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the stack parser accepts only 0 to 1024 CPUs"
)]
fn thousandths(cpus: f64) -> u64 {
    (cpus * 1000.0).round() as u64
}
