//! SSH access to a single node, which also works while the platform is down.

use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::resource::PowerState;
use castrum_planner::observed::Observed;
use castrum_provider::FailureClass;
use castrum_transport::{Session, command_line};

use super::context::Context;
use super::environment::real_fleet;
use super::error::{Error, ErrorClass};
use crate::backup::SshAccess as _;
use crate::reconcile::{reach, reaches};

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
    command_line(&words).map_err(|error| Error::of(ErrorClass::Other, &error))
}

/// The agent's own log has the name `agent`.
fn unit(component: Option<&str>, context: &Context) -> Result<Option<String>, Error> {
    let Some(component) = component else { return Ok(None) };
    let name: ComponentName = component.parse().map_err(|error| Error::of(ErrorClass::Usage, &error))?;
    let known = &context.stack.components;
    if component != "agent" && !known.contains_key(&name) {
        let names: Vec<_> = known.keys().map(ComponentName::as_str).collect();
        return Err(Error::new(ErrorClass::Usage, format!("the stack has no component `{name}`"))
            .hint(format!("there are agent, {}", names.join(", "))));
    }
    Ok(Some(format!("--unit=castrum-{name}.service")))
}

/// A machine that is known not to run is not asked: its silence would be told as trouble of the network.
fn is_up(name: &NodeName, power: PowerState) -> Result<(), Error> {
    let state = match power {
        PowerState::On | PowerState::Unknown => return Ok(()),
        PowerState::Off => "off",
        PowerState::Paused => "paused",
    };
    Err(Error::new(ErrorClass::Infrastructure, format!("the machine of {name} is {state}"))
        .hint("`castrum apply` switches on what is off; what somebody paused, they have to thaw"))
}

/// Opens an SSH session to a node, directly or through a master.
pub async fn node_session(context: &Context, name: &NodeName) -> Result<Session, Error> {
    let lock = context.existing_lock()?;
    let (sites, desired) = context.resolve(Some(lock.clone())).await?;
    let wanted = desired.nodes.get(name).ok_or_else(|| Error::unknown_node(name, desired.nodes.keys()))?;
    let observed = Observed { resources: sites.observe().await.seen, ..Observed::default() };
    let machine = observed.resources.get(&wanted.machine).and_then(|seen| seen.machine.as_ref());
    if let Some(machine) = machine {
        is_up(name, machine.power)?;
    }
    let Some(reach) = reach(name, wanted, &desired, &observed) else {
        return Err(Error::new(
            ErrorClass::Infrastructure,
            format!("the machine of {name} is not there, or has no address"),
        )
        .hint("`castrum status` shows what is"));
    };
    let trust = context.trust(&lock.pins.cluster_id)?;
    let fleet = real_fleet(&lock.pins.cluster_id, &trust)?;
    fleet.remember(&reaches(&desired, &observed));
    let behind = reach.role == Role::Agent && reach.existing.is_none();
    let session = fleet.session(&reach).await.map_err(|failure| match failure.class {
        FailureClass::NotReady | FailureClass::Transient if behind => failure
            .with_hint("neither straight nor through a master: `castrum status` shows which of them are up"),
        _ => failure,
    });
    session.map_err(Error::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_that_may_run_is_asked() {
        let name: NodeName = "masters-1".parse().expect("a name");
        assert!(is_up(&name, PowerState::On).is_ok() && is_up(&name, PowerState::Unknown).is_ok());
        for (power, word) in [(PowerState::Off, "off"), (PowerState::Paused, "paused")] {
            let err = is_up(&name, power).expect_err("it does not run");
            assert_eq!(err.lines(), [format!("the machine of masters-1 is {word}")]);
        }
    }
}
