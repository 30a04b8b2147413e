//! Access to a single node over SSH or through its provider. Both also work while the platform is down.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_config::stack::Stack;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_provider::{Clock, FailureClass, Provider};
use castrum_reconcile::{endpoints, reach};
use castrum_state::store::Project;
use castrum_transport::{Session, command_line};
use futures_util::TryFutureExt as _;
use itertools::Itertools;

use super::bastions::bastion_failure;
use super::context::ClusterAccess as _;
use super::fleet::real_fleet;

/// The machine of a node, with its provider.
pub(crate) struct NodeMachine {
    pub(crate) provider: Arc<dyn Provider>,
    pub(crate) path: ResourcePath,
    /// Whether the node is declared as a master, or is still a member of a store.
    pub(crate) is_master: bool,
    pub(crate) clock: Arc<dyn Clock>,
}

impl NodeMachine {
    /// Opens the provider. A declared machine need not exist, so that a host whose installation failed is found too. An
    /// existing machine need not be declared, as during a scale-down or a move to another site.
    pub(crate) async fn find(context: &Context, name: &NodeName) -> Result<Self, Error> {
        let (sites, desired) = context.resolve(Some(context.existing_record()?)).await?;
        let declared = desired.nodes.get(name);
        let mut path = declared.map(|node| node.machine.clone());
        // Listing machines can be slow, and a declared node can be elsewhere only if there are several sites.
        if path.is_none() || sites.0.len() > 1 {
            let resources = sites.observe().await.resources;
            if path.as_ref().is_none_or(|path| !resources.contains_key(path)) {
                path = resources.into_keys().find(|other| other.node().as_ref() == Some(name)).or(path);
            }
        }

        let path = path.ok_or_else(|| Error::unknown_node(name, desired.nodes.keys()))?;
        let provider = sites.provider_for(&path).expect("the site of a declared or observed machine is open");
        let is_master = declared.is_some_and(|node| node.role == Role::Master)
            || desired.state.members().values().any(|list| list.members.contains_key(name));
        Ok(Self { provider: Arc::clone(provider), path, is_master, clock: sites.clock() })
    }
}

/// Builds the shell command that prints the last `lines` of a node's log, or of one component's. It must run as root.
pub fn log_command(
    stack: &Stack,
    component: Option<&str>,
    lines: u32,
    follow: bool,
) -> Result<String, Error> {
    let unit = component.map(|name| unit_argument(stack, name)).transpose()?;
    let lines = format!("--lines={lines}");
    let mut arguments = vec!["exec", "journalctl", "--no-pager", "--output=short-iso", &lines];
    arguments.extend(unit.as_deref());
    arguments.extend(follow.then_some("--follow"));
    command_line(&arguments).with_class(ErrorClass::Other)
}

/// Returns the `journalctl` unit argument for a component. The name `agent` selects the node agent.
fn unit_argument(stack: &Stack, component: &str) -> Result<String, Error> {
    let name: ComponentName = component.parse().with_class(ErrorClass::Usage)?;
    let known = &stack.components;
    if component != "agent" && !known.contains_key(&name) {
        return Err(Error::usage(format!("the stack has no component `{name}`"))
            .hint(format!("valid names are agent, {}", known.keys().join(", "))));
    }
    Ok(format!("--unit=castrum-{name}.service"))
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
    NodeAccess::observe(context).await?.session(name).await
}

/// The cluster's machines, observed once for any number of SSH sessions.
pub(crate) struct NodeAccess<'a> {
    context: &'a Context,
    record: ClusterRecord,
    pub(crate) desired: Desired,
    pub(crate) observed: Observed,
}

impl<'a> NodeAccess<'a> {
    pub(crate) async fn observe(context: &'a Context) -> Result<Self, Error> {
        let record = context.existing_record()?;
        let (desired, observed) = context.observe_sites(&record).await?;
        // A node whose group has a new site is still on its old machine.
        let desired = desired.adjusted_to(&observed).into_owned();
        Ok(Self { context, record, desired, observed })
    }

    /// The first master that accepts a session.
    pub(crate) async fn any_master(&self) -> Result<(&NodeName, Session), Error> {
        let sessions = self
            .desired
            .masters()
            .map(|(name, _)| Box::pin(self.session(name).map_ok(move |session| (name, session))));
        Ok(futures_util::future::select_ok(sessions).await?.0)
    }

    pub(crate) async fn session(&self, name: &NodeName) -> Result<Session, Error> {
        let Self { context, record, desired, observed } = self;
        let declared =
            desired.nodes.get(name).ok_or_else(|| Error::unknown_node(name, desired.nodes.keys()))?;
        if let Some(machine) = observed.machine(&declared.machine) {
            require_running(name, machine.power)?;
        }
        let Some(reach) = reach(name, declared, desired, observed) else {
            let text = format!("the machine of {name} does not exist or has no address");
            return Err(Error::new(ErrorClass::Infrastructure, text)
                .hint("run `castrum status` to see the cluster's machines"));
        };

        context.require_machines("do not accept SSH logins")?;
        if let Some(failure) = bastion_failure(context.bastions(record), &reach.site).await {
            return Err(failure.into());
        }

        let trust = context.trust(&record.pins.cluster_id)?;
        let fleet = real_fleet(context, record, &trust)?;
        fleet.remember(&endpoints(desired, observed));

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
}

pub(crate) const STOP_TIMES_FILE: &str = "stop-times.json";

/// When `node power` last stopped each node. An earlier heartbeat says nothing about the node's health, even if it is recent.
pub(crate) fn stop_times(project: &Project) -> BTreeMap<NodeName, Timestamp> {
    let json = std::fs::read(project.work_dir().join(STOP_TIMES_FILE)).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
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
        for (power, state) in [(PowerState::Off, "off"), (PowerState::Paused, "paused")] {
            let error = require_running(&name, power).expect_err("the machine is not running");
            assert_eq!(error.lines(), [format!("the machine of masters-1 is {state}")]);
        }
    }
}
