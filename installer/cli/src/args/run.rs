//! Arguments of `castrum run`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Subcommands of `castrum run`.
#[derive(Debug, Subcommand)]
pub enum Run {
    /// List the runs in the journal
    List,
    /// Show the events recorded in the journal
    Events(Events),
    /// Show how long each step of a run took
    Timeline(Timeline),
    /// Show what the current run, or else the next one, has to wait for
    Waits {
        /// Show only this node or component
        subject: Option<String>,
    },
}

/// Arguments of `castrum run events`.
#[derive(Debug, Args)]
pub struct Events {
    /// Show events of all runs instead of only the last run
    #[arg(long)]
    pub all: bool,
    /// Show only events of this node
    #[arg(long)]
    pub node: Option<String>,
    /// Keep printing new events as they occur
    #[arg(long)]
    pub follow: bool,
}

/// Arguments of `castrum run timeline`.
#[derive(Debug, Args)]
pub struct Timeline {
    /// Also write the timeline to an SVG file
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// ID of the run (default: the last apply)
    #[arg(long)]
    pub run: Option<String>,
}
