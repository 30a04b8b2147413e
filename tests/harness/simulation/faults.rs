//! Injects the faults of a scenario step into the provider and the nodes.

use castrum_model::names::NodeName;
use castrum_provider_sim::{ComponentBehavior, Faults, Settings, World};

use super::run::sleep_ms;
use super::scenario::{Fault, InjectedNodeFault, ScenarioStep};
use crate::harness::Harness;

/// The provider settings with the faults of `step` applied.
pub(super) fn faulty_settings(base: &Settings, step: &ScenarioStep) -> Settings {
    let mut faults = Faults::default();
    let mut components = base.components.clone();
    for fault in &step.faults {
        match fault {
            Fault::FlakyCalls(before, after) => (faults.before, faults.after) = (*before, *after),
            Fault::MachineCallsFail(node) => drop(faults.dead.insert(node.to_string())),
            Fault::Stale(millis) => faults.stale = *millis,
            Fault::ObserveFails(probability) => faults.unobserved = *probability,
            Fault::BreaksOneNode(node, level) => {
                let breaks_with = [format!("level = {level}\nnode = {node}\n")].into();
                let broken = ComponentBehavior { breaks_with, ..base.component.clone() };
                components.insert("runtime".parse().expect("a valid name"), broken);
            }
            Fault::CliDiskFull(..) | Fault::CliClockSkew(_) | Fault::Node(..) => {}
        }
    }
    Settings { faults, components, ..base.clone() }
}

/// Injects a node or CLI disk fault at its time, and clears it if it has a duration. Ignores other faults.
pub(super) async fn inject(harness: &Harness, fault: &Fault) {
    match fault {
        Fault::CliDiskFull(from, to) => {
            sleep_ms(*from).await;
            harness.project.set_disk_full(true);
            sleep_ms(to - from).await;
            harness.project.set_disk_full(false);
        }
        Fault::Node(node, at, node_fault) => {
            sleep_ms(*at).await;
            inject_node_fault(&harness.world, node, node_fault).await;
        }
        Fault::FlakyCalls(..)
        | Fault::MachineCallsFail(_)
        | Fault::Stale(_)
        | Fault::ObserveFails(_)
        | Fault::CliClockSkew(_)
        | Fault::BreaksOneNode(..) => {}
    }
}

async fn inject_node_fault(world: &World, node: &NodeName, node_fault: &InjectedNodeFault) {
    match node_fault {
        InjectedNodeFault::Off => world.cut_power(node),
        InjectedNodeFault::Lost => world.lose(node),
        InjectedNodeFault::Killed => world.kill_agent(node),
        InjectedNodeFault::Crashes(component) => world.crash(node, component),
        InjectedNodeFault::Clock(ahead) => world.change_faults(node, |faults| faults.clock_ms = *ahead),
        InjectedNodeFault::Hangs(duration_ms) => {
            world.hang(node);
            sleep_ms(*duration_ms).await;
            world.thaw(node);
        }
        InjectedNodeFault::Partition(inwards, outwards, duration_ms) => {
            let cut = |active: bool| {
                let inwards = *inwards && active;
                let outwards = *outwards && active;
                world
                    .change_faults(node, |faults| (faults.unreachable, faults.cut_off) = (inwards, outwards));
            };
            cut(true);
            sleep_ms(*duration_ms).await;
            cut(false);
        }
        InjectedNodeFault::DiskFull(duration_ms) => {
            world.change_faults(node, |faults| faults.disk_full = true);
            sleep_ms(*duration_ms).await;
            world.change_faults(node, |faults| faults.disk_full = false);
        }
        InjectedNodeFault::ServesBadData(duration_ms) => {
            world.change_faults(node, |faults| faults.serves_bad_data = true);
            sleep_ms(*duration_ms).await;
            world.change_faults(node, |faults| faults.serves_bad_data = false);
        }
    }
}
