//! The command line as it is written.

mod backup;
mod conflicts;
mod keys;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;

pub use backup::{Backup, BackupCommand, BackupTake, BackupVerify, Restore};
pub use conflicts::refuse_ignored;
pub use keys::{AdminCert, Keys, KeysCommand};

/// One blueprint becomes a running, verified cluster, on any infrastructure.
#[derive(Debug, Parser)]
#[command(name = "castrum", version, max_term_width = 100, disable_help_subcommand = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
    /// What holds for every command.
    #[command(flatten)]
    pub global: Global,
}

/// What holds for every command.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// How results are written
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table, env = "CASTRUM_OUTPUT")]
    pub output: Format,
    /// No colour, no redrawing
    #[arg(long, global = true, env = "CASTRUM_NO_COLOR", value_parser = clap::builder::FalseyValueParser::new())]
    pub no_color: bool,
    /// Say more of what is going on (-vv: everything)
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
}

/// How results are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// For people.
    Table,
    /// JSON; runs write one event a line.
    Json,
    /// YAML.
    Yaml,
}

/// Which blueprint.
#[derive(Debug, Clone, Args)]
pub struct Blueprint {
    /// The blueprint
    #[arg(value_name = "BLUEPRINT", default_value = "cluster.yaml", env = "CASTRUM_BLUEPRINT")]
    pub file: PathBuf,
}

/// Which blueprint, for commands whose own arguments come first.
#[derive(Debug, Clone, Args)]
pub struct BlueprintOption {
    /// The blueprint
    #[arg(
        short = 'f',
        long = "file",
        value_name = "BLUEPRINT",
        default_value = "cluster.yaml",
        env = "CASTRUM_BLUEPRINT"
    )]
    pub file: PathBuf,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a commented blueprint to begin with
    Init(Init),
    /// Check a blueprint; every finding at once (`-` reads standard input)
    Validate(Blueprint),
    /// Bring a blueprint into its usual form; comments are kept (`-` formats standard input to standard output)
    Fmt(Fmt),
    /// Explain a field of the blueprint; or, with `wait`, what waits for what, and what would help
    Explain(Explain),
    /// Show what an apply would do, round by round; changes nothing
    Plan(Plan),
    /// Make the cluster as the blueprint declares it
    Apply(Apply),
    /// Take newer packages than those that are pinned, and bring them to the nodes
    Upgrade(Upgrade),
    /// Give groups another number of nodes, in the blueprint and in the cluster
    Scale(Scale),
    /// Go back to the packages that were pinned before the last upgrade
    Rollback(Rollback),
    /// Find the cluster again when `.castrum/` is lost, and make its keyring anew
    Recover(Recover),
    /// Take a copy of what the quorum stores hold, off the nodes; list and verify such copies
    Backup(Backup),
    /// Replace what the quorum stores hold by what backups hold
    Restore(Restore),
    /// List the keys of the cluster and who uses which; replace them, or seal them anew
    Keys(Keys),
    /// Issue a short-lived client certificate for the admin router
    AdminCert(AdminCert),
    /// Show how the cluster is
    Status(Status),
    /// Show what machines lack of what is asked for before anything is laid down on them
    Preflight(Preflight),
    /// Wait until a gate is open
    WaitFor(WaitFor),
    /// List nodes, components, resources, checks, ...
    Get(Get),
    /// Show what happened
    Events(Events),
    /// Show how long everything took
    Timeline(Timeline),
    /// Draw what depends on what
    Graph(Graph),
    /// Work with one node
    #[command(subcommand)]
    Node(Node),
    /// List providers, and hold one to the contract
    #[command(subcommand)]
    Provider(Provider),
    /// Break the lease of a command that will never end, where state lies in an object store
    Unlock(Unlock),
    /// Give up a former site, or a lent machine, that is gone for good
    Forget(Forget),
    /// Remove the cluster and everything of it
    Destroy(Destroy),
    /// Write completions for a shell
    Completion {
        /// The shell
        shell: Shell,
    },
}

/// `init`.
#[derive(Debug, Args)]
pub struct Init {
    /// The file to write; `-` for standard output
    #[arg(default_value = "cluster.yaml")]
    pub file: PathBuf,
    /// The provider to begin with
    #[arg(long, default_value = "local")]
    pub provider: String,
    /// The name of the cluster
    #[arg(long, default_value = "demo")]
    pub name: String,
}

/// `explain`.
#[derive(Debug, Args)]
pub struct Explain {
    /// The field, as in `groups.count`; all of them if left out. `wait`: what waits in the cluster
    pub path: Option<String>,
    /// With `wait`: only of this node or component
    pub about: Option<String>,
    /// With `wait`: which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
}

/// `fmt`.
#[derive(Debug, Args)]
pub struct Fmt {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// Only say whether the file would change (exit code 2 if so)
    #[arg(long)]
    pub check: bool,
}

/// `plan`.
#[derive(Debug, Args)]
pub struct Plan {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// Keep the plan in a file, for `apply`
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// End with 2 if there is something to do
    #[arg(long)]
    pub detailed_exitcode: bool,
    /// Try once more what nodes went back from
    #[arg(long)]
    pub retry: bool,
}

/// `apply`.
#[derive(Debug, Args)]
pub struct Apply {
    /// The blueprint, or a plan kept by `plan --out`
    #[arg(value_name = "BLUEPRINT", default_value = "cluster.yaml", env = "CASTRUM_BLUEPRINT")]
    pub file: PathBuf,
    /// Do not ask
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
    /// Try once more what nodes went back from
    #[arg(long)]
    pub retry: bool,
}

/// `upgrade`.
#[derive(Debug, Args)]
pub struct Upgrade {
    /// Only these components; all of them if left out
    pub components: Vec<String>,
    /// Newer images of the places instead of newer packages: machines that were made from others are replaced, a few at a time
    #[arg(long, conflicts_with = "components")]
    pub images: bool,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Whether it is only shown.
    #[command(flatten)]
    pub only: UpgradeCheck,
    /// Do not ask
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

/// Showing an upgrade without doing it.
#[derive(Debug, Args)]
pub struct UpgradeCheck {
    /// Only show what is newer, what that takes, and how far it can be undone
    #[arg(long)]
    pub check: bool,
    /// With `--check`: end with 2 if something is newer
    #[arg(long, requires = "check")]
    pub detailed_exitcode: bool,
}

/// `scale`.
#[derive(Debug, Args)]
pub struct Scale {
    /// The group and its new number of nodes, as in `agents=5`
    #[arg(required = true, value_name = "GROUP=NODES", value_parser = group_size)]
    pub groups: Vec<(String, u32)>,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Do not ask
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

fn group_size(text: &str) -> Result<(String, u32), String> {
    let (group, nodes) = text.split_once('=').ok_or("it is no `GROUP=NODES`")?;
    let nodes = nodes.parse().map_err(|_| format!("`{nodes}` is no number of nodes"))?;
    Ok((group.to_owned(), nodes))
}

/// `rollback`.
#[derive(Debug, Args)]
pub struct Rollback {
    /// Only these components; all that the last upgrade changed if left out
    pub components: Vec<String>,
    /// The images that were pinned before their last upgrade, instead of packages: machines made from the newer ones are replaced
    #[arg(long, conflicts_with = "components")]
    pub images: bool,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Do not ask
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

/// `recover`.
#[derive(Debug, Args)]
pub struct Recover {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// Accept host keys that nothing vouches for, as they are shown; compare them with the machines' own first
    #[arg(long)]
    pub accept_host_keys: bool,
    /// Do not ask before a new keyring is made and brought to the nodes
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

/// `status`.
#[derive(Debug, Args)]
pub struct Status {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// Everything about one node
    #[arg(long)]
    pub node: Option<String>,
}

/// `preflight`.
#[derive(Debug, Args)]
pub struct Preflight {
    /// Only of this node
    pub node: Option<String>,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
}

/// `wait-for`.
#[derive(Debug, Args)]
pub struct WaitFor {
    /// `healthy`, `quorum`, `node/NAME[/healthy]`, `component/NAME`, `role/ROLE`
    pub gate: String,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Give up after this many seconds (exit code 40)
    #[arg(long, default_value_t = 600)]
    pub timeout: u64,
}

/// `get`.
#[derive(Debug, Args)]
pub struct Get {
    /// `nodes`, `components`, `resources`, `checks`, `firewall`, `waves`, `ports`, `packages` or `founders`
    pub what: String,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Only nodes of this role
    #[arg(long)]
    pub role: Option<String>,
    /// Only nodes of this group
    #[arg(long)]
    pub group: Option<String>,
    /// Only nodes of this site
    #[arg(long)]
    pub site: Option<String>,
}

/// `events`.
#[derive(Debug, Args)]
pub struct Events {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// Of all runs, not only of the last
    #[arg(long)]
    pub all: bool,
    /// Only of this node
    #[arg(long)]
    pub node: Option<String>,
    /// Go on as they happen
    #[arg(long)]
    pub follow: bool,
}

/// `timeline`.
#[derive(Debug, Args)]
pub struct Timeline {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// Write a picture
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// The run; the last apply if left out
    #[arg(long)]
    pub run: Option<String>,
}

/// `graph`.
#[derive(Debug, Args)]
pub struct Graph {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// The language of the drawing; Graphviz if left out, or data with `-o json`
    #[arg(long, value_enum)]
    pub format: Option<GraphFormat>,
}

/// The language of a drawing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GraphFormat {
    /// Graphviz.
    Dot,
    /// Mermaid.
    Mermaid,
    /// A picture.
    Svg,
    /// Data.
    Json,
}

/// `node`.
#[derive(Debug, Subcommand)]
pub enum Node {
    /// Log in to a node, or run a command on it
    Ssh {
        /// The node
        node: String,
        /// Which blueprint.
        #[command(flatten)]
        blueprint: BlueprintOption,
        /// The command; a shell if left out
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Show the log of a node
    Logs {
        /// The node
        node: String,
        /// Only of this component; of the agent if it is `agent`
        component: Option<String>,
        /// Which blueprint.
        #[command(flatten)]
        blueprint: BlueprintOption,
        /// Go on as it is written
        #[arg(long)]
        follow: bool,
        /// How many lines to begin with
        #[arg(long, default_value_t = 200)]
        lines: u32,
    },
    /// Let a node keep its workload, and take nothing more
    Cordon(Aside),
    /// Let a node take nothing more, and send its workload elsewhere
    Drain(Drain),
    /// Give a node another machine: its workload goes elsewhere first
    Replace(Replace),
    /// Let a node take workload again
    Uncordon {
        /// The node
        node: String,
        /// Which blueprint.
        #[command(flatten)]
        blueprint: BlueprintOption,
    },
}

/// `node cordon`.
#[derive(Debug, Args)]
pub struct Aside {
    /// The node
    pub node: String,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Why, for whoever asks later
    #[arg(long)]
    pub reason: Option<String>,
}

/// `node replace`.
#[derive(Debug, Args)]
pub struct Replace {
    /// The node
    pub node: String,
    /// Take a replacement back that is pinned and has not begun
    #[arg(long)]
    pub cancel: bool,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Do not ask
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

/// `node drain`.
#[derive(Debug, Args)]
pub struct Drain {
    /// Which node, and why.
    #[command(flatten)]
    pub aside: Aside,
    /// How many seconds its workload may take to end; what the blueprint's limits say if left out
    #[arg(long, value_name = "SECONDS")]
    pub timeout: Option<u32>,
    /// Count it as drained also when workload does not end in time
    #[arg(long)]
    pub force: bool,
    /// Do not ask
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

/// `provider`.
#[derive(Debug, Subcommand)]
pub enum Provider {
    /// List the providers that are built in, and the executables `castrum-provider-NAME`
    List,
    /// Hold a provider to the contract: makes, changes and removes machines of two clusters of its own
    Check(ProviderCheck),
}

/// `provider check`.
#[derive(Debug, Args)]
pub struct ProviderCheck {
    /// The provider
    pub name: String,
    /// A setting of the site, as JSON or else as text
    #[arg(long = "setting", value_name = "KEY=VALUE", conflicts_with = "blueprint")]
    pub settings: Vec<String>,
    /// Take the settings, and machines that exist already, from a site of this blueprint
    #[arg(long, value_name = "FILE", requires = "site")]
    pub blueprint: Option<PathBuf>,
    /// The site of the blueprint
    #[arg(long, requires = "blueprint")]
    pub site: Option<String>,
    /// A setting under which the place does not answer, to see that unseen is not taken for absent
    #[arg(long, value_name = "KEY=VALUE")]
    pub unreachable: Vec<String>,
    /// Do not ask for the provider's name
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

/// `unlock`.
#[derive(Debug, Args)]
pub struct Unlock {
    /// The lease, as the command says that was kept out by it
    pub id: String,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
}

/// `forget`.
#[derive(Debug, Args)]
pub struct Forget {
    /// The site, or the node that ran on the machine
    pub name: String,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Do not ask
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

/// `destroy`.
#[derive(Debug, Args)]
pub struct Destroy {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: Blueprint,
    /// Do not ask for the cluster's name
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

impl Node {
    /// The blueprint.
    pub fn file(&self) -> &std::path::Path {
        match self {
            Self::Ssh { blueprint, .. } | Self::Logs { blueprint, .. } | Self::Uncordon { blueprint, .. } => {
                &blueprint.file
            }
            Self::Replace(replace) => &replace.blueprint.file,
            Self::Cordon(aside) | Self::Drain(Drain { aside, .. }) => &aside.blueprint.file,
        }
    }
}
