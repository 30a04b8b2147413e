//! Arguments of `castrum watch`.

use std::time::Duration;

use castrum_config::document::duration;
use castrum_engine::ops::MaxUnhealthy;
use clap::Args;

/// The options for running unattended.
#[derive(Debug, Args)]
pub struct Watch {
    /// The pause between passes
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_duration)]
    pub interval: Duration,
    /// Replaced by the blueprint's `backup` section
    #[arg(long, hide = true, value_parser = parse_duration)]
    pub backup_every: Option<Duration>,
    /// Replaced by the blueprint's `backup` section
    #[arg(long, hide = true, value_parser = clap::value_parser!(u32).range(1..), requires = "backup_every")]
    pub keep: Option<u32>,
    /// Replace the machine of an agent that has been down for this long, such as `10m`
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub replace_after: Option<Duration>,
    /// With `--replace-after`: also replace a node whose volumes are then lost, and restore them from their backups
    #[arg(long, requires = "replace_after")]
    pub allow_data_loss: bool,
    /// Pause all repairs while more than this number or percentage of nodes is down
    #[arg(long, value_name = "LIMIT", default_value = "40%")]
    pub max_unhealthy: MaxUnhealthy,
    /// A shell command to run when an alert fires or is resolved
    #[arg(long, value_name = "COMMAND")]
    pub alert_command: Option<String>,
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let has_one_unit =
        text.strip_suffix(['s', 'm', 'h', 'd']).is_some_and(|count| count.parse::<u32>().is_ok());
    let parsed = if has_one_unit { duration(text.trim_start_matches('+')) } else { None };
    parsed.ok_or("expected a positive duration such as `30s`, `10m`, `6h` or `1d`")
}
