//! Runs a hook over SSH on a node that is about to be removed, and therefore receives no more manifests.

use std::time::Duration;

use castrum_model::hooks::HookRun;
use castrum_provider::{Failure, NodeEndpoint};
use castrum_state::text::clean;
use castrum_transport::Limits;
use itertools::Itertools;

use super::login::classify;
use super::shared::FleetShared;

/// The seconds that a hook gets to clean up after SIGTERM.
const GRACE_SECONDS: u64 = 10;

pub(super) async fn run(shared: &FleetShared, endpoint: &NodeEndpoint, run: &HookRun) -> Result<(), Failure> {
    let node = &endpoint.peer.name;
    let seconds = u64::from(run.timeout_seconds);
    // The values are names and fixed words, which need no escaping.
    let variables = run.environment(node).map(|(name, value)| format!("{name}='{value}'")).join(" ");
    // The script arrives on stdin. Its output goes to a file, so that a background process cannot keep the channel open.
    let command = format!(
        r#"script=$(cat); log=$(mktemp); cd /
{variables} timeout -k {GRACE_SECONDS} {seconds} sh -euc "$script" hook </dev/null >"$log" 2>&1
status=$?; tail -n 3 "$log" | cut -c1-300; rm "$log"
if [ $status = 124 ]; then echo "no result within {seconds} s"; else echo "exit status $status"; fi
exit $status"#
    );

    let session = shared.session(endpoint).await?;
    let failed = |error| classify(&error, false);
    let command = session.as_root(&command).map_err(failed)?;
    let limits = Limits::time_limit(Duration::from_secs(seconds + 2 * GRACE_SECONDS));
    let output = session.exec(&command, run.script.as_str(), &limits).await.map_err(failed)?;
    if output.status.is_success() {
        return Ok(());
    }

    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).lines().join("; ");
    let message = format!("the `{}` hook failed on {node}: {}", run.stage, clean(&text));
    Err(Failure::denied(message).with_hint("correct or remove the hook, and run the command again"))
}
