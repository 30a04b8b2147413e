//! Measures whole `castrum` commands on large `sim` clusters, and Terraform on as many resources.

use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use castrum_tests::binary_path;

use crate::process::{self, Limits, Usage};

type Outcome<T> = Result<T, Box<dyn Error>>;

const MASTERS: u32 = 3;
const GROUP_SIZE: u32 = 200;
/// The memory of an agent before and after [`Project::resize_agents`]. Both YAML and HCL accept this syntax.
const AGENT_MEMORY: (&str, &str) = ("memory: \"4GiB\"", "memory: \"8GiB\"");
const LIMITS: Limits = Limits { seconds: 600, megabytes: 4_000.0 };

/// A temporary directory with a configuration, and the program that reads the configuration.
pub struct Project {
    program: PathBuf,
    dir: TempDir,
    file: PathBuf,
}

impl Project {
    /// A blueprint of `nodes` simulated nodes with the `kubernetes` stack.
    pub fn castrum(nodes: u32) -> Outcome<Self> {
        let mut blueprint = format!(
            "apiVersion: castrum/v1\nname: scale\nsites: {{ here: {{ provider: sim, settings: {{ fixed: [memory] }} }} }}\n\
             stack: {{ name: kubernetes }}\nrollout: {{ maxUnavailable: 10% }}\ngroups:\n  masters: {{ role: master, count: {MASTERS} }}\n",
        );
        let agents = nodes.saturating_sub(MASTERS);
        for group in 0..agents.div_ceil(GROUP_SIZE) {
            let count = GROUP_SIZE.min(agents - group * GROUP_SIZE);
            writeln!(
                blueprint,
                "  g{group}: {{ role: agent, count: {count}, size: {{ {} }} }}",
                AGENT_MEMORY.0
            )?;
        }
        Self::new(std::path::absolute(binary_path("castrum"))?, "cluster.yaml", &blueprint)
    }

    /// An initialized configuration of `count` resources with the dependencies of clusters: each hundred has a network, three
    /// masters that refer to it, and 96 agents that refer to the masters. Their type is built in, so nothing is downloaded.
    pub fn terraform(program: &str, count: u32) -> Outcome<Self> {
        let mut configuration = String::new();
        let mut declare = |name: &str, input: &str, trigger: &str| {
            writeln!(
                configuration,
                "resource \"terraform_data\" \"{name}\" {{\n  input = {{ {input} }}\n  triggers_replace = {{ {trigger} }}\n}}"
            )
        };
        for cluster in 0..count / 100 {
            declare(&format!("net{cluster}"), &format!("cidr = \"10.{cluster}.0.0/16\""), "")?;
            let mut masters = Vec::new();
            for number in 0..MASTERS {
                let name = format!("m{cluster}_{number}");
                declare(
                    &name,
                    &format!("name = \"{name}\", net = terraform_data.net{cluster}.output.cidr"),
                    "",
                )?;
                masters.push(format!("terraform_data.{name}.output.name"));
            }
            for number in 0..96 {
                let name = format!("a{cluster}_{number}");
                declare(
                    &name,
                    &format!("name = \"{name}\", masters = join(\",\", [{}])", masters.join(", ")),
                    AGENT_MEMORY.0,
                )?;
            }
        }

        let project = Self::new(program.into(), "main.tf", &configuration)?;
        project.measure(&["init"])?;
        Ok(project)
    }

    fn new(program: PathBuf, file: &str, text: &str) -> Outcome<Self> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join(file);
        fs::write(&file, text)?;
        Ok(Self { program, dir, file })
    }

    /// Edits the configuration so that the machine of every agent must be replaced.
    pub fn resize_agents(&self) -> Outcome<()> {
        let text = fs::read_to_string(&self.file)?;
        Ok(fs::write(&self.file, text.replace(AGENT_MEMORY.0, AGENT_MEMORY.1))?)
    }

    /// Runs the program in the project's directory, with a time limit and a memory limit.
    pub fn measure(&self, args: &[&str]) -> Outcome<Usage> {
        let mut command = Command::new(&self.program);
        command.args(args).current_dir(&self.dir).env("XDG_CONFIG_HOME", self.dir.path().join("config"));
        // Turns off Terraform's online check for a newer version.
        command.env("CHECKPOINT_DISABLE", "1");
        command.env("CASTRUM_LOG", "castrum_provider_sim=debug,warn");
        process::measure(&mut command, LIMITS)
    }

    /// Measures a command that changes nothing five times, and returns the run with the median CPU time.
    pub fn measure_median(&self, args: &[&str]) -> Outcome<Usage> {
        let mut runs = (0..5).map(|_| self.measure(args)).collect::<Outcome<Vec<_>>>()?;
        runs.sort_by(|left, right| left.cpu.total_cmp(&right.cpu));
        Ok(runs.swap_remove(runs.len() / 2))
    }
}

/// The CPU-seconds that the simulator logged as its own; `None` if it logged nothing, as in a killed process.
pub fn simulator_cpu(usage: &Usage) -> Option<f64> {
    let logged = usage.stderr.split("simulator CPU time: ").skip(1);
    logged.filter_map(|rest| rest.split(' ').next()?.parse::<f64>().ok()).reduce(|sum, seconds| sum + seconds)
}

/// The first of `terraform` and `tofu` that is on `PATH`.
pub fn installed_terraform() -> Option<&'static str> {
    let path = std::env::var_os("PATH")?;
    ["terraform", "tofu"]
        .into_iter()
        .find(|name| std::env::split_paths(&path).any(|dir| dir.join(name).is_file()))
}
