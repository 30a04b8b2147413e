//! Enrolls the node agent on each machine, waits for its first status, and fails unreachable nodes.

use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::{ObservedMachine, PowerState};
use castrum_model::status::CertificateUse;

use super::resources::ensure_id;
use crate::cluster::nodes::{self, NodeState, NodeStates};
use crate::desired::DesiredNode;
use crate::draft::{Draft, Wait};
use crate::observed::{Heartbeat, ObservedNode};
use crate::plan::{Action, FailureArea, FailureReason, StepId, StepReason, Subject, WaitReason};
use crate::safety::preflight;

/// Seconds to wait for a first heartbeat before the node agent is installed over SSH again.
const ENROLL_AGAIN_SECONDS: u32 = 20;
const CERTIFICATE_EXPIRED: &str =
    "its certificate has expired, so it cannot connect: run `castrum apply` to install a new one";

pub(crate) fn plan<'a>(draft: &mut Draft<'a>) -> NodeStates<'a> {
    let desired = draft.desired;
    let observed = draft.observed;
    let stores: Vec<_> = desired.renderer.names().filter(|name| desired.renderer.is_quorum(name)).collect();

    let mut node_states = NodeStates::new();
    for (name, node) in desired.nodes.iter() {
        let machine = observed.machine(&node.machine);
        let observation = observed.nodes.get(name);
        // An address or role conflict hides the address, so that no node looks for a master there.
        let mut address = machine.and_then(|machine| machine.address);

        let conflict = machine.and_then(|machine| address_conflict(draft, name, machine));
        let mut heartbeat = if let Some(reason) = conflict {
            draft.fail_node(name, reason, observed.taken_at, FailureArea::Preflight);
            address = None;
            None
        } else if let Some(machine) = machine {
            plan_node(draft, name, node, machine, observation)
        } else {
            // No machine is listed, but use the last heartbeat until the heartbeat timeout has passed.
            observed.heartbeat(name).filter(|last| !draft.overdue(last.at, desired.limits.heartbeat_seconds))
        };

        if let Some(reason) = heartbeat.and_then(|heartbeat| role_conflict(draft, &stores, node, heartbeat)) {
            let wait = agent_wait(name, WaitReason::DeclaredRole, &reason.to_string(), observed.taken_at);
            draft.fail_node(name, reason, observed.taken_at, FailureArea::Safety);
            draft.stall(Wait { subject: Subject::Change { node: name.clone() }, ..wait });
            address = None;
            heartbeat = None;
        }

        let failed = draft.is_node_failed(name);
        let publishing = observed.publishing.contains(name);
        let instance = machine.and_then(|machine| machine.instance.as_ref());
        let state =
            NodeState { node, address, instance, heartbeat, observed: observation, publishing, failed };
        node_states.insert(name, state);
    }

    preflight::evaluate(draft, &node_states);
    for (name, node_state) in &mut node_states {
        node_state.failed = draft.is_node_failed(name);
    }
    node_states
}

/// The error for a machine whose address is in a container range, or is not the installed one. Some addresses are only
/// known once the machine exists.
fn address_conflict(draft: &Draft<'_>, name: &NodeName, machine: &ObservedMachine) -> Option<FailureReason> {
    if draft.desired.state.is_replaced(name) {
        return None;
    }

    let address = machine.address?;
    if let Some(installed) = draft.desired.nodes[name].installed_address
        && installed != address
    {
        return Some(FailureReason::AddressChanged { node: name.clone(), address, installed });
    }

    let range = draft.desired.container_ranges.iter().find(|range| range.contains(address))?;
    Some(FailureReason::AddressConflict { address, range: range.to_string(), hint: range.hint() })
}

/// The failure if the node runs one of the quorum `stores` that its declared role must not run, or if it has joined
/// without one that its declared role must run.
fn role_conflict(
    draft: &Draft<'_>,
    stores: &[&ComponentName],
    node: &DesiredNode,
    heartbeat: &Heartbeat,
) -> Option<FailureReason> {
    let renderer = &draft.desired.renderer;
    let running = &heartbeat.status.components;
    let depends_on = |name: &ComponentName, store: &ComponentName| {
        renderer.names().any(|known| known == name) && renderer.requires(name).contains(store)
    };
    stores.iter().find_map(|&store| {
        let should_run = renderer.runs_on(store, node.kind());
        let is_member = running.contains_key(store);
        let conflicts = if is_member {
            !should_run
        } else {
            should_run && running.keys().any(|name| depends_on(name, store))
        };
        conflicts.then(|| FailureReason::RoleConflict { store: store.clone(), is_member, role: node.role })
    })
}

/// Enrolls the node, waits for it, or marks it as failed. Returns its last heartbeat if that is recent.
fn plan_node<'a>(
    draft: &mut Draft<'a>,
    name: &NodeName,
    node: &DesiredNode,
    machine: &ObservedMachine,
    observation: Option<&'a ObservedNode>,
) -> Option<&'a Heartbeat> {
    let heartbeat = observation.and_then(|observation| observation.heartbeat.as_ref());
    if machine.power == PowerState::Paused {
        let since = heartbeat.map_or(machine.created_at, |heartbeat| heartbeat.at);
        fail_node(draft, name, WaitReason::PausedAgent, FailureReason::MachinePaused, since);
        return None;
    }

    // The rollout waits for a rebooting node, whose last status has no healthy component or announces its turn.
    if heartbeat.is_some_and(|heartbeat| may_be_rebooting(draft, heartbeat)) {
        return heartbeat;
    }
    if machine.power == PowerState::Off {
        return None;
    }

    let timeout = draft.desired.limits.heartbeat_seconds;
    if heartbeat.is_some_and(|heartbeat| !draft.overdue(heartbeat.at, timeout)) {
        return heartbeat;
    }

    if draft.desired.confirmed_lost.contains(name) {
        let since = draft.observed.taken_at;
        fail_node(draft, name, WaitReason::Agent { reconnect: true }, FailureReason::ConfirmedLost, since);
        return None;
    }

    // A heartbeat from a previous machine, from before the power-on or from before the expiry promises no reconnection.
    let is_booting = observation.is_some_and(|observation| observation.awaited_since.is_some());
    let is_expired = nodes::has_expired_certificate(draft, name) || has_missed_renewal(draft, name);
    let may_reconnect = !is_booting && !is_expired;
    let Some(heartbeat) = heartbeat.filter(|heartbeat| heartbeat.at >= machine.created_at && may_reconnect)
    else {
        plan_unreachable_node(draft, name, node, machine, observation);
        return None;
    };

    let generation = heartbeat.status.generation;
    let observed = draft.observed;
    let masters: Vec<_> = draft.masters().filter_map(|(master, _)| observed.heartbeat(master)).collect();
    // Agent nodes report through the masters.
    let has_no_relay = matches!(masters[..], [only] if may_be_rebooting(draft, only));
    if let Some(since) = observed.listening_since
        && (has_no_relay || !draft.overdue(since, timeout))
    {
        // Give the node time to reconnect, since it may have resumed just before the CLI began to listen.
        let last_seen = format!("the node was at generation {generation}");
        draft.wait(agent_wait(name, WaitReason::AgentReconnect, &last_seen, since));
    } else {
        let reason = FailureReason::AgentUnreachable { generation };
        fail_node(draft, name, WaitReason::Agent { reconnect: true }, reason, heartbeat.at);
    }
    None
}

fn was_renewed(draft: &Draft<'_>, name: &NodeName) -> bool {
    draft.desired.keys.nodes.get(name).is_some_and(|known| known.certificate.is_some())
}

/// Whether the node's certificate is known to have expired before the renewed one reached the node.
fn has_missed_renewal(draft: &Draft<'_>, name: &NodeName) -> bool {
    let heartbeat = draft.observed.heartbeat(name);
    let reported = heartbeat.and_then(|last| last.status.certificates.get(&CertificateUse::Agent));
    nodes::needs_expired_certificate_replaced(draft.desired, name, heartbeat)
        || (was_renewed(draft, name) && reported.is_some_and(|validity| validity.until <= draft.now))
}

/// Makes a run wait while a node has its turn to reboot, because the node may go down at any moment. Returns whether it does.
/// A preview does not wait, and an agent can delay a run only for a while.
pub(crate) fn await_reboot(draft: &mut Draft<'_>) -> bool {
    let Draft { desired, observed, now, .. } = *draft;
    let Some(began) = observed.listening_since else { return false };

    for (name, node) in desired.nodes.iter() {
        let Some(heartbeat) = observed.reboot_heartbeat(name, &desired.limits, now) else { continue };
        if node.role == Role::Master || !draft.overdue(began, desired.limits.longest_wait_seconds()) {
            draft.wake(heartbeat.at.plus(u64::from(desired.limits.boot_seconds) * 1000));
            draft.wait(agent_wait(name, WaitReason::Reboot, "the node has its turn to reboot", began));
            return true;
        }
    }
    false
}

fn may_be_rebooting(draft: &mut Draft<'_>, heartbeat: &Heartbeat) -> bool {
    let may_reboot = heartbeat.status.updating_os || heartbeat.status.has_reboot_turn;
    may_reboot && !draft.overdue(heartbeat.at, draft.desired.limits.boot_seconds)
}

fn plan_unreachable_node(
    draft: &mut Draft<'_>,
    name: &NodeName,
    node: &DesiredNode,
    machine: &ObservedMachine,
    observation: Option<&ObservedNode>,
) {
    // A provider may need longer than `timeouts.boot` to finish a machine, such as a host whose installation it resumes.
    let is_ready = draft.observed.resources.get(&node.machine).is_some_and(|resource| resource.ready);
    if !is_ready && draft.is_pending(&ensure_id(&node.machine)) {
        return;
    }
    if awaits_first_master(draft) {
        return;
    }

    let last_heartbeat = draft.observed.heartbeat(name);
    let own_heartbeat = last_heartbeat.filter(|heartbeat| heartbeat.at >= machine.created_at);
    let silent_since = own_heartbeat.map(|heartbeat| heartbeat.at.max(draft.observed.listening_since()));
    let awaited_since = observation.and_then(|observation| observation.awaited_since);
    let since = awaited_since.or(silent_since).unwrap_or(draft.now);
    if draft.overdue(since, draft.desired.limits.boot_seconds) {
        let failure = draft.observed.failures.get(&StepId::Enroll { node: name.clone() });
        let reason = FailureReason::BootTimeout { message: failure.map(|failure| failure.message.clone()) };
        return fail_node(draft, name, WaitReason::Agent { reconnect: false }, reason, since);
    }

    let enrolled_at =
        observation.and_then(|observation| observation.enrolled_at).filter(|at| *at >= machine.created_at);
    // A node agent with an expired certificate cannot connect, so only SSH can deliver a new one.
    let expired = has_missed_renewal(draft, name);
    // An agent node reports through the masters, so restarting its node agent cannot help until a master reports.
    let can_report = node.role == Role::Master
        || draft.masters().any(|(master, _)| draft.observed.heartbeat(master).is_some());
    // A restore can move all masters to addresses that the agents do not know.
    let is_known_agent =
        node.role != Role::Master && observation.is_some_and(|known| known.published.is_some());
    let may_seek_old_addresses = is_known_agent && can_report && !draft.desired.state.restores().is_empty();
    // Without a status, nothing shows whether the node was off during a renewal.
    let may_lack_renewal = last_heartbeat.is_none() && can_report && was_renewed(draft, name);
    let needs_ssh = node.is_enrolled_over_ssh()
        || predates_all_masters(draft, machine)
        || may_seek_old_addresses
        || expired
        || (may_lack_renewal && draft.overdue(since, draft.desired.limits.heartbeat_seconds));
    let is_attempt_due = enrolled_at.is_none_or(|at| can_report && draft.overdue(at, ENROLL_AGAIN_SECONDS));
    let awaits_renewal = nodes::has_expired_certificate(draft, name);

    if !needs_ssh || !is_attempt_due || awaits_renewal {
        let last_seen = match enrolled_at {
            _ if awaits_renewal => CERTIFICATE_EXPIRED,
            Some(_) => "the agent was started over SSH but has not reported yet",
            None => "the machine is running, but its agent has not reported yet",
        };
        return draft.wait(agent_wait(name, WaitReason::Agent { reconnect: false }, last_seen, since));
    }

    match machine.public_address.or(machine.address) {
        Some(address) => {
            let action = Action::Enroll { node: name.clone(), address };
            let reason = if expired { StepReason::CertificateExpired } else { StepReason::AgentUnreachable };
            draft.step(action, reason);
        }
        None => draft.wait(Wait {
            subject: StepId::Enroll { node: name.clone() }.into(),
            ..agent_wait(name, WaitReason::MachineAddress, "the machine has no address yet", since)
        }),
    }
}

/// Whether a provider is still creating the first master, which may take longer than `timeouts.boot`.
fn awaits_first_master(draft: &Draft<'_>) -> bool {
    let machines = || draft.masters().map(|(_, master)| &master.machine);
    machines().all(|path| draft.observed.machine(path).is_none())
        && machines().any(|path| draft.is_pending(&ensure_id(path)))
}

/// Whether every master is newer than the machine, and one has reported. The machine's node agent then knows
/// only deleted masters and must be enrolled again.
fn predates_all_masters(draft: &Draft<'_>, machine: &ObservedMachine) -> bool {
    let observed = draft.observed;
    let is_newer =
        |master: &ObservedMachine| master.address.is_some() && master.created_at > machine.created_at;
    draft.masters().all(|(_, node)| observed.machine(&node.machine).is_some_and(is_newer))
        && draft.masters().any(|(name, _)| observed.heartbeat(name).is_some())
}

fn agent_wait(name: &NodeName, waits_for: WaitReason, last_seen: &str, since: Timestamp) -> Wait {
    Wait::new(Subject::Agent { node: name.clone() }, waits_for, last_seen.to_owned(), since)
}

fn fail_node(
    draft: &mut Draft<'_>,
    name: &NodeName,
    waits_for: WaitReason,
    reason: FailureReason,
    since: Timestamp,
) {
    let wait = agent_wait(name, waits_for, &reason.to_string(), since);
    draft.fail_node(name, reason, since, FailureArea::Boot);
    draft.stall(wait);
}
