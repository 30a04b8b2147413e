//! Writes the node's status in the text format of Prometheus, for an exporter that the stack may run.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use castrum_model::names::Timestamp;
use castrum_model::status::{NodeStatus, Phase};
use tokio::sync::watch;

use crate::clock::wall_clock;

const INTERVAL: Duration = Duration::from_secs(15);

/// Also rewrites an unchanged status, so that an old timestamp reveals a stopped or frozen node agent.
pub(crate) async fn export(dir: PathBuf, status: watch::Receiver<NodeStatus>) {
    loop {
        let text = render(&status.borrow(), wall_clock());
        if let Err(error) = write(&dir, &text) {
            tracing::warn!(%error, "failed to write the metrics to {}", dir.display());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn write(dir: &Path, text: &str) -> io::Result<()> {
    // The node exporter reads every file that ends in `.prom`, even a hidden one.
    let temporary = dir.join("agent.tmp");
    fs::create_dir_all(dir)?;
    fs::write(&temporary, text)?;
    fs::rename(temporary, dir.join("agent.prom"))
}

fn render(status: &NodeStatus, now: Timestamp) -> String {
    let mut lines = Vec::new();
    let mut add = |series: &str, value: u64| lines.push(format!("castrum_{series} {value}\n"));

    add("agent_timestamp_seconds", now.0 / 1000);
    add("agent_failing", status.problem.is_some().into());
    add("certificate_renewal_failing", status.renewal_error.is_some().into());

    for (name, component) in &status.components {
        let is_healthy = component.phase == Phase::Healthy && !component.crash_loop;
        add(&format!(r#"component_healthy{{component="{name}"}}"#), is_healthy.into());
    }

    for (purpose, validity) in &status.certificates {
        let labels = format!(r#"{{use="{}"}}"#, purpose.as_str());
        add(&format!("certificate_start_timestamp_seconds{labels}"), validity.from.0 / 1000);
        add(&format!("certificate_expiry_timestamp_seconds{labels}"), validity.until.0 / 1000);
    }
    lines.concat()
}
