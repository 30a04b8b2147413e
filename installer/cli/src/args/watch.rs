//! Arguments of `castrum watch`.

use std::time::Duration;

use castrum_config::document::duration;
use castrum_model::names::NodeName;
use clap::Args;

/// The options for running unattended.
#[derive(Debug, Args)]
pub struct Watch {
    /// The pause between passes
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_duration)]
    pub interval: Duration,
    /// The bucket with the cluster's state, as in `state.url`. No blueprint is then read
    #[arg(long, value_name = "URL")]
    pub state: Option<String>,
    /// With `--state`: the blueprint's `state.endpoint`
    #[arg(long, value_name = "URL", requires = "state")]
    pub endpoint: Option<String>,
    /// With `--state`: the blueprint's `state.region`
    #[arg(long, value_name = "NAME", requires = "state")]
    pub region: Option<String>,
    /// The master on which the command runs. `watch.onMasters` passes this
    #[arg(long, value_name = "NODE", requires = "state", hide = true)]
    pub on_master: Option<NodeName>,
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let has_one_unit =
        text.strip_suffix(['s', 'm', 'h', 'd']).is_some_and(|count| count.parse::<u32>().is_ok());
    let parsed = if has_one_unit { duration(text.trim_start_matches('+')) } else { None };
    parsed.ok_or("expected a positive duration such as `30s`, `10m`, `6h` or `1d`")
}
