//! Powers a node's machine on or off through its provider, which also works while the platform is down.

use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::Phase;
use castrum_provider::PowerState;

use crate::access::node::{NodeMachine, STOP_TIMES_FILE, stop_times};
use crate::access::preview::{Preview, preview};
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend, PowerAction, PowerOptions};
use crate::change::operation::Operation;
use crate::error::Error;
use crate::files::write_file;
use crate::project::context::Context;

/// The power state of a machine before and after [`set_power`].
pub struct PowerChange {
    pub before: PowerState,
    pub after: PowerState,
}

/// Changes the power of a node's machine, and does not wait for the node. Holds the cluster's lock, because a concurrent rollout
/// may be taking down another master.
pub async fn set_power(
    context: &Context,
    frontend: &dyn Frontend,
    options: &PowerOptions,
) -> Result<PowerChange, Error> {
    let PowerOptions { node, action, force, boot_device, .. } = options;
    let _operation = Operation::begin(context, frontend, "node power")?;
    let NodeMachine { provider, path, is_master, clock } = NodeMachine::find(context, node).await?;
    let capabilities = provider.capabilities();
    let name = &capabilities.provider;
    let Some(power) = provider.power() else {
        return Err(Error::usage(format!("the provider `{name}` cannot control the power of {node}"))
            .hint(format!("to restart the node, run `castrum node ssh {node} -- sudo reboot`")));
    };
    if boot_device.is_some() && !capabilities.boot_device {
        return Err(Error::usage(format!("the provider `{name}` cannot select the boot device of {node}"))
            .hint("remove `--boot-device`"));
    }
    let failed = |action: &'static str| {
        move |failure| Error::from_failure(&format!("failed to {action} {node}: "), failure)
    };

    let before = power.state(&path).await.map_err(failed("read the power state of"))?;
    let stops = *action != PowerAction::On && before != PowerState::Off;
    if stops {
        if is_master {
            check_quorum(&preview(context, frontend, context.record()?).await?, frontend, options)?;
        }
        approve(frontend, Confirmation::Power(options))?;
    } else {
        let state = if *action == PowerAction::Off { "off" } else { "on" };
        approve(frontend, Confirmation::Implied(&format!("This leaves {node} powered {state}.")))?;
    }
    if let Some(device) = boot_device {
        power.set_boot_device(&path, *device).await.map_err(failed("select the boot device of"))?;
    }
    if stops && *force {
        power.kill(&path).await.map_err(failed("cut the power of"))?;
    } else if stops {
        frontend.note(&format!("shutting down {node}\n"));
        power.set(&path, PowerState::Off).await.map_err(failed("shut down"))?;
    }
    if stops {
        let mut times = stop_times(&context.project);
        times.insert(node.clone(), clock.now());
        let json = serde_json::to_vec(&times).expect("names and times serialize to JSON");
        write_file(&context.project.work_dir().join(STOP_TIMES_FILE), &json, 0o600)?;
    }
    if *action == PowerAction::Off {
        return Ok(PowerChange { before, after: PowerState::Off });
    }
    power.set(&path, PowerState::On).await.map_err(failed("power on"))?;
    Ok(PowerChange { before, after: PowerState::On })
}

/// Refuses to stop a master that a quorum store needs. Like the disruption check, only warns if the store has too few members to
/// survive any failure.
fn check_quorum(current: &Preview, frontend: &dyn Frontend, options: &PowerOptions) -> Result<(), Error> {
    let desired = &current.desired;
    let node = &options.node;
    let components = desired.components(Role::Master.into()).iter();
    for store in components.filter(|name| desired.renderer.is_quorum(name)) {
        let members: Vec<&NodeName> = match desired.state.members().get(store) {
            Some(list) => list.members.keys().collect(),
            None => desired.masters().map(|(name, _)| name).collect(),
        };
        let total = members.len();
        let needed = members.len() / 2 + 1;
        let left = members.iter().filter(|name| **name != node && is_serving(current, name, store)).count();
        if left >= needed || !members.contains(&node) {
            continue;
        }

        // A healthy member implies a quorum, which may include `node` even if its agent does not report.
        let has_quorum = left + 1 == needed && (left > 0 || is_serving(current, node, store));
        if !has_quorum {
            frontend.note(&format!("warning: `{store}` has no quorum, or its members cannot be reached\n"));
            continue;
        }

        let text = format!(
            "without {node}, `{store}` loses its quorum: {left} of {total} members remain, and it needs {needed}"
        );
        if total > needed && !options.allow_quorum_loss {
            return Err(Error::refused(text)
                .hint("start or repair the other masters first, or pass `--allow-quorum-loss`"));
        }
        frontend.note(&format!("warning: {text}\n"));
    }
    Ok(())
}

/// Whether the machine of `node` is on, and has recently reported `store` as healthy.
fn is_serving(current: &Preview, node: &NodeName, store: &ComponentName) -> bool {
    let Preview { desired, observed, clock, .. } = current;
    let path = observed.machine_paths().find(|path| path.name == node.as_str());
    let machine = path.and_then(|path| observed.machine(path));
    let is_stopped =
        machine.is_some_and(|machine| matches!(machine.power, PowerState::Off | PowerState::Paused));
    let heartbeat = observed.recent_heartbeat(node, &desired.limits, clock.now());
    let status = heartbeat.and_then(|heartbeat| heartbeat.status.components.get(store));
    !is_stopped && status.is_some_and(|status| status.phase == Phase::Healthy)
}
