//! Powers a node's machine on or off through its provider, which also works while the platform is down.

use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_project::files::write_file;
use castrum_provider::PowerState;

use crate::access::node::{NodeMachine, STOP_TIMES_FILE, stop_times};
use crate::access::preview::preview;
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend, PowerAction, PowerOptions};
use crate::change::operation::Operation;
use crate::change::quorum::check_quorum;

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
            let current = preview(context, frontend, context.record()?).await?;
            check_quorum(&current, frontend, node, options.allow_quorum_loss)?;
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
