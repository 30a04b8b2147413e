//! What goes wrong in an act, as it is done to the place and to nodes.

use castrum_model::names::NodeName;
use castrum_provider_sim::{Component, Faults, Settings, World};

use super::run::pass;
use super::scenario::{Act, Fault, Harm};
use crate::harness::Rig;

/// The place with what is wrong with it in an act.
pub(super) fn place_of(place: &Settings, act: &Act) -> Settings {
    let (mut faults, mut components) = (Faults::default(), place.components.clone());
    for fault in &act.faults {
        match fault {
            Fault::Calls(before, after) => (faults.before, faults.after) = (*before, *after),
            Fault::Dead(node) => drop(faults.dead.insert(node.to_string())),
            Fault::Stale(millis) => faults.stale = *millis,
            Fault::Blind(probability) => faults.blind = *probability,
            Fault::Odd(node, level) => {
                let breaks_with = [format!("level = {level}\nnode = {node}\n")].into();
                let odd = Component { breaks_with, ..place.component.clone() };
                components.insert("runtime".parse().expect("a name"), odd);
            }
            Fault::OwnDisk(..) | Fault::OwnClock(_) | Fault::Node(..) => {}
        }
    }
    Settings { faults, components, ..place.clone() }
}

/// Lets a fault happen in its time, and be over in its time.
pub(super) async fn happens(rig: &Rig, fault: &Fault) {
    match fault {
        Fault::OwnDisk(from, to) => {
            pass(*from).await;
            rig.project.fill_disk(true);
            pass(to - from).await;
            rig.project.fill_disk(false);
        }
        Fault::Node(node, at, harm) => {
            pass(*at).await;
            befalls(&rig.world, node, harm).await;
        }
        Fault::Calls(..)
        | Fault::Dead(_)
        | Fault::Stale(_)
        | Fault::Blind(_)
        | Fault::OwnClock(_)
        | Fault::Odd(..) => {}
    }
}

async fn befalls(world: &World, node: &NodeName, harm: &Harm) {
    match harm {
        Harm::Off => world.cut_power(node),
        Harm::Lost => world.lose(node),
        Harm::Killed => world.kill_agent(node),
        Harm::Crashes(component) => world.crash(node, component),
        Harm::Clock(ahead) => world.trouble(node, |trouble| trouble.clock_ms = *ahead),
        Harm::Hangs(lasts) => {
            world.hang(node);
            pass(*lasts).await;
            world.thaw(node);
        }
        Harm::Cut(inwards, outwards, lasts) => {
            let cut = |is: bool| {
                let (inwards, outwards) = (*inwards && is, *outwards && is);
                world.trouble(node, |trouble| (trouble.unreachable, trouble.cut_off) = (inwards, outwards));
            };
            cut(true);
            pass(*lasts).await;
            cut(false);
        }
        Harm::DiskFull(lasts) => {
            world.trouble(node, |trouble| trouble.disk_full = true);
            pass(*lasts).await;
            world.trouble(node, |trouble| trouble.disk_full = false);
        }
        Harm::Lies(lasts) => {
            world.trouble(node, |trouble| trouble.lies = true);
            pass(*lasts).await;
            world.trouble(node, |trouble| trouble.lies = false);
        }
    }
}
