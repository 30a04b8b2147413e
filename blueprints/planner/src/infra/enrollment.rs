//! Enrolls the agent on each machine, waits for its first status, and marks unreachable nodes as failed.

use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::{MachineSeen, PowerState};

use crate::cluster::nodes::{self, Standing, Standings};
use crate::desired::DesiredNode;
use crate::draft::{Draft, Wait};
use crate::observed::{Heard, NodeSeen};
use crate::plan::{
    Action, Area, CERTIFICATE_EXPIRED, FailureReason, StepId, StepReason, Subject, WaitReason,
};
use crate::safety::preflight;

/// Seconds after which an agent that was brought over SSH and was not heard is brought again.
const ENROLL_AGAIN_SECONDS: u32 = 20;

pub(crate) fn plan<'a>(draft: &mut Draft<'a>) -> Standings<'a> {
    let (desired, observed) = (draft.desired, draft.observed);
    let mut standings = Standings::new();
    for (name, node) in desired.nodes.iter() {
        let machine = observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
        let seen = observed.nodes.get(name);
        let (mut heard, mut refused) = (seen.and_then(|seen| seen.heard.as_ref()), false);
        if let Some(reason) = machine.and_then(|machine| address_conflict(draft, name, machine)) {
            draft.set_aside(name, reason, observed.taken_at, Area::Preflight);
            (heard, refused) = (None, true);
        } else if let Some(machine) = machine {
            heard = judge(draft, name, node, machine, seen);
        } else {
            // The last word of a machine that is gone is not for ever.
            heard = heard.filter(|heard| !draft.overdue(heard.at, draft.desired.limits.silence_seconds));
        }
        if let Some(reason) = heard.and_then(|heard| other_role(draft, node, heard)) {
            refuse_role(draft, name, reason);
            refused = true;
            heard = None;
        }
        let (set_aside, giving) = (draft.is_set_aside(name), observed.giving.contains(name));
        // Nobody is told of it in that role: whoever looked for a master there would find none.
        let address = machine.and_then(|machine| machine.address).filter(|_| !refused);
        standings.insert(name, Standing { node, address, heard, seen, giving, set_aside });
    }
    preflight::judge(draft, &standings);
    for (name, standing) in &mut standings {
        standing.set_aside = draft.is_set_aside(name);
    }
    standings
}

/// The error for a machine whose address is in a container range. Some addresses are only known once the machine exists.
fn address_conflict(draft: &Draft<'_>, name: &NodeName, machine: &MachineSeen) -> Option<FailureReason> {
    let address = machine.address.filter(|_| !draft.desired.state.is_replaced(name))?;
    let range = draft.desired.container_ranges.iter().find(|range| range.contains(address))?;
    Some(FailureReason::AddressConflict { address, range: range.to_string(), hint: range.hint() })
}

/// What shows that the node has another role than it is declared with, as far as that concerns a quorum store.
fn other_role(draft: &Draft<'_>, node: &DesiredNode, heard: &Heard) -> Option<FailureReason> {
    let (renderer, held) = (&draft.desired.renderer, &heard.status.components);
    let stands_on = |name: &ComponentName, store: &ComponentName| {
        renderer.names().any(|known| known == name) && renderer.requires(name).contains(store)
    };
    renderer.names().filter(|name| renderer.is_quorum(name)).find_map(|store| {
        let carries = renderer.roles(store).contains(&node.role);
        let is_member = held.contains_key(store);
        let conflicts =
            if is_member { !carries } else { carries && held.keys().any(|name| stands_on(name, store)) };
        conflicts.then(|| FailureReason::RoleConflict { store: store.clone(), is_member, role: node.role })
    })
}

fn refuse_role(draft: &mut Draft<'_>, name: &NodeName, reason: FailureReason) {
    let since = draft.observed.taken_at;
    let last_seen = reason.to_string();
    draft.set_aside(name, reason, since, Area::Safety);
    draft.blocked_by_debt(Wait {
        subject: Subject::Change { node: name.clone() },
        waits_for: WaitReason::DeclaredRole,
        last_seen,
        since,
        node: Some(name.clone()),
    });
}

/// Sets the node aside, enrolls it, or waits for it; returns its last word if that is recent.
fn judge<'a>(
    draft: &mut Draft<'a>,
    name: &NodeName,
    node: &DesiredNode,
    machine: &MachineSeen,
    seen: Option<&'a NodeSeen>,
) -> Option<&'a Heard> {
    let heard = seen.and_then(|seen| seen.heard.as_ref());
    if machine.power == PowerState::Paused {
        let since = heard.map_or(machine.created_at, |heard| heard.at);
        set_aside(draft, name, WaitReason::PausedAgent, FailureReason::MachinePaused, since);
        return None;
    }
    if machine.power == PowerState::Off {
        return None;
    }
    if let Some(heard) = heard {
        let patience = draft.desired.limits.silence_seconds;
        if !draft.overdue(heard.at, patience) {
            return Some(heard);
        }
        // What an earlier machine of the name said, or this one before it was switched on, says nothing of it now.
        if heard.at < machine.created_at || seen.is_some_and(|seen| seen.awaited_since.is_some()) {
            not_heard(draft, name, node, machine, seen);
            return None;
        }
        if let Some(since) = draft.observed.listening_since
            && !draft.overdue(since, patience)
        {
            await_word(draft, name, heard, since);
            return None;
        }
        let reason = FailureReason::AgentUnreachable {
            generation: heard.status.generation,
            certificate_expired: nodes::has_ended(draft, name),
        };
        set_aside(draft, name, WaitReason::Agent { again: true }, reason, heard.at);
        return None;
    }
    not_heard(draft, name, node, machine, seen);
    None
}

/// A node may have thawed a moment before we began to listen.
fn await_word(draft: &mut Draft<'_>, name: &NodeName, heard: &Heard, since: Timestamp) {
    draft.wait(Wait {
        subject: Subject::Agent { node: name.clone() },
        waits_for: WaitReason::AgentReconnect,
        last_seen: format!("it was at generation {}", heard.status.generation),
        since,
        node: Some(name.clone()),
    });
}

fn not_heard(
    draft: &mut Draft<'_>,
    name: &NodeName,
    node: &DesiredNode,
    machine: &MachineSeen,
    seen: Option<&NodeSeen>,
) {
    let since = seen.and_then(|seen| seen.awaited_since).unwrap_or(draft.now);
    if draft.overdue(since, draft.desired.limits.boot_seconds) {
        let failure = draft.observed.failures.get(&StepId::Enroll { node: name.clone() });
        let reason = FailureReason::BootTimeout { message: failure.map(|failure| failure.message.clone()) };
        return set_aside(draft, name, WaitReason::Agent { again: false }, reason, since);
    }
    let enrolled_at = seen.and_then(|seen| seen.enrolled_at).filter(|at| *at >= machine.created_at);
    // Nobody hears an agent whose certificate has ended, and none could bring it another.
    let ended = nodes::is_after_end(draft.desired, name, seen.and_then(|seen| seen.heard.as_ref()));
    let enroll = (node.enrolled_by_installer() || is_left_behind(draft, machine) || ended)
        && !nodes::has_ended(draft, name)
        && enrolled_at.is_none_or(|at| draft.overdue(at, ENROLL_AGAIN_SECONDS));
    if !enroll {
        return await_agent(draft, name, enrolled_at, since);
    }
    match machine.public_address.or(machine.address) {
        Some(address) => {
            let action = Action::Enroll { node: name.clone(), address };
            let reason = if ended { StepReason::CertificateExpired } else { StepReason::AgentUnreachable };
            draft.step(action, reason);
        }
        None => draft.wait(Wait {
            subject: StepId::Enroll { node: name.clone() }.into(),
            waits_for: WaitReason::MachineAddress,
            last_seen: "the machine has none yet".to_owned(),
            since,
            node: Some(name.clone()),
        }),
    }
}

/// Whether every master is newer than the machine: then its agent looks for masters that are no more, and is told of these.
fn is_left_behind(draft: &Draft<'_>, machine: &MachineSeen) -> bool {
    let masters = || draft.desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let newer = |node: &DesiredNode| {
        let seen = draft.observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
        seen.is_some_and(|master| master.address.is_some() && master.created_at > machine.created_at)
    };
    let heard = |name: &NodeName| draft.observed.nodes.get(name).is_some_and(|seen| seen.heard.is_some());
    masters().all(|(_, node)| newer(node)) && masters().any(|(name, _)| heard(name))
}

fn await_agent(draft: &mut Draft<'_>, name: &NodeName, enrolled_at: Option<Timestamp>, since: Timestamp) {
    let last_seen = match enrolled_at {
        _ if nodes::has_ended(draft, name) => CERTIFICATE_EXPIRED,
        Some(_) => "the agent was started over SSH",
        None => "its machine is up and reads its boot data",
    };
    draft.wait(Wait {
        subject: Subject::Agent { node: name.clone() },
        waits_for: WaitReason::Agent { again: false },
        last_seen: last_seen.to_owned(),
        since,
        node: Some(name.clone()),
    });
}

fn set_aside(
    draft: &mut Draft<'_>,
    name: &NodeName,
    waits_for: WaitReason,
    reason: FailureReason,
    since: Timestamp,
) {
    let last_seen = reason.to_string();
    draft.set_aside(name, reason, since, Area::Boot);
    draft.blocked_by_debt(Wait {
        subject: Subject::Agent { node: name.clone() },
        waits_for,
        last_seen,
        since,
        node: Some(name.clone()),
    });
}
