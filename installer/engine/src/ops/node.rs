//! SSH access to a single node, which also works while the platform is down.

use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::resource::PowerState;
use castrum_planner::observed::Observed;
use castrum_provider::FailureClass;
use castrum_transport::{Session, command_line};

use super::context::Context;
use super::environment::{has_real_nodes, real_fleet};
use super::error::{Error, ErrorClass};
use crate::backup::SshAccess as _;
use crate::reconcile::{endpoints, reach};

/// Builds the shell command that prints the last `lines` of a node's log, or of one component's.
pub fn log_command(
    context: &Context,
    component: Option<&str>,
    lines: u32,
    follow: bool,
) -> Result<String, Error> {
    let (unit, lines) = (unit(component, context)?, format!("--lines={lines}"));
    let mut words = vec!["sudo", "-n", "journalctl", "--no-pager", "--output=short-iso", &lines];
    words.extend(unit.as_deref());
    words.extend(follow.then_some("--follow"));
    command_line(&words).map_err(|error| Error::from_error(ErrorClass::Other, &error))
}

/// Returns the `journalctl` unit argument for a component. The name `agent` selects the agent's own log.
fn unit(component: Option<&str>, context: &Context) -> Result<Option<String>, Error> {
    let Some(component) = component else { return Ok(None) };
    let name: ComponentName =
        component.parse().map_err(|error| Error::from_error(ErrorClass::Usage, &error))?;
    let known = &context.stack.components;
    if component != "agent" && !known.contains_key(&name) {
        let names: Vec<_> = known.keys().map(ComponentName::as_str).collect();
        return Err(Error::new(ErrorClass::Usage, format!("the stack has no component `{name}`"))
            .hint(format!("valid names are agent, {}", names.join(", "))));
    }
    Ok(Some(format!("--unit=castrum-{name}.service")))
}

/// Fails early for a machine that is off or paused. A connection attempt would report a misleading network
/// error.
fn require_running(name: &NodeName, power: PowerState) -> Result<(), Error> {
    let state = match power {
        PowerState::On | PowerState::Unknown => return Ok(()),
        PowerState::Off => "off",
        PowerState::Paused => "paused",
    };
    Err(Error::new(ErrorClass::Infrastructure, format!("the machine of {name} is {state}"))
        .hint("`castrum apply` starts machines that are off; a paused machine must be resumed manually"))
}

/// Opens an SSH session to a node, directly or through a master.
pub async fn node_session(context: &Context, name: &NodeName) -> Result<Session, Error> {
    let lock = context.existing_lock()?;
    let (sites, desired) = context.resolve(Some(lock.clone())).await?;
    let declared = desired.nodes.get(name).ok_or_else(|| Error::unknown_node(name, desired.nodes.keys()))?;
    let observed = Observed { resources: sites.observe().await.resources, ..Observed::default() };
    let machine = observed.resources.get(&declared.machine).and_then(|resource| resource.machine.as_ref());
    if let Some(machine) = machine {
        require_running(name, machine.power)?;
    }
    let Some(reach) = reach(name, declared, &desired, &observed) else {
        return Err(Error::new(
            ErrorClass::Infrastructure,
            format!("the machine of {name} does not exist or has no address"),
        )
        .hint("run `castrum status` to see the cluster's machines"));
    };
    // The address of a simulated node may belong to an unrelated host on the real network.
    if !has_real_nodes(context) {
        return Err(Error::new(ErrorClass::Other, "simulated nodes do not accept SSH logins")
            .hint(format!("run `castrum status --node {name}` to inspect the node")));
    }
    let trust = context.trust(&lock.pins.cluster_id)?;
    let fleet = real_fleet(&lock.pins.cluster_id, &trust)?;
    fleet.remember(&endpoints(&desired, &observed));
    let may_be_private = reach.role == Role::Agent && reach.existing.is_none();
    let session = fleet.session(&reach).await.map_err(|failure| match failure.class {
        FailureClass::NotReady | FailureClass::Transient if may_be_private => failure.with_hint(
            "the node is unreachable both directly and through the masters; run `castrum status` to \
                 see which masters are up",
        ),
        _ => failure,
    });
    session.map_err(Error::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_or_paused_machine_is_rejected_before_connecting() {
        let name: NodeName = "masters-1".parse().expect("a name");
        assert!(
            require_running(&name, PowerState::On).is_ok()
                && require_running(&name, PowerState::Unknown).is_ok()
        );
        for (power, word) in [(PowerState::Off, "off"), (PowerState::Paused, "paused")] {
            let err = require_running(&name, power).expect_err("it does not run");
            assert_eq!(err.lines(), [format!("the machine of masters-1 is {word}")]);
        }
    }
}
