//! Measures the creation of a Kubernetes cluster on `local` nodes. Needs root.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use castrum_planner::lock::Lock;

type Outcome<T> = Result<T, Box<dyn Error>>;

const BLUEPRINT: &str = "\
apiVersion: castrum/v1
name: bench
sites: { here: { provider: local } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 2 }
stack: { name: kubernetes }
";
const NODES: usize = 3;
/// The unit of the times in `/proc/PID/stat` on x86-64 (`USER_HZ`, see `man 7 time`).
const TICKS_PER_SECOND: f64 = 100.0;

/// The cost of one `apply`, in seconds.
#[derive(Debug, Clone, Copy)]
pub struct CreationCost {
    /// From the start of `apply` until every node is healthy.
    pub elapsed: f64,
    /// CPU time of the CLI and the node agents, including the checks that the node agents run.
    pub castrum_cpu: f64,
    /// CPU time of the CLI and all processes on the nodes.
    pub total_cpu: f64,
}

/// Creates and destroys one master and two agents twice. The first cluster only fills the caches.
pub fn creation_cost(castrum: &Path) -> Outcome<CreationCost> {
    create_and_destroy(castrum)?;
    create_and_destroy(castrum)
}

fn create_and_destroy(castrum: &Path) -> Outcome<CreationCost> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("cluster.yaml"), BLUEPRINT)?;
    let cost = create(castrum, dir.path());
    let destroyed = run(castrum, dir.path(), "destroy");
    cost.and_then(|cost| destroyed.map(|()| cost))
}

fn create(castrum: &Path, dir: &Path) -> Outcome<CreationCost> {
    let (started, before) = (Instant::now(), children_cpu()?);
    run(castrum, dir, "apply")?;
    let (elapsed, cli) = (started.elapsed().as_secs_f64(), children_cpu()? - before);

    let lock = Lock::from_text(&fs::read_to_string(dir.join("castrum.lock"))?)?;
    let cluster = cgroup_root()?.join("castrum").join(lock.pins.cluster_id.as_str());
    let agents = find_cgroups(&cluster, "castrum-agent.service");
    if agents.len() != NODES {
        return Err(format!("found {} node agents in `{}`", agents.len(), cluster.display()).into());
    }
    let agents = agents.iter().map(|agent| cgroup_cpu(agent)).sum::<Outcome<f64>>()?;
    Ok(CreationCost { elapsed, castrum_cpu: cli + agents, total_cpu: cli + cgroup_cpu(&cluster)? })
}

fn run(castrum: &Path, dir: &Path, subcommand: &str) -> Outcome<()> {
    let mut command = Command::new(castrum);
    command.args([subcommand, "--yes"]).arg(dir.join("cluster.yaml"));
    let output = command.env("XDG_CONFIG_HOME", dir.join("config")).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(format!("`{subcommand}` failed:\n{}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(())
}

/// The CPU time of the children that this process has waited for: `cutime` and `cstime` in `man 5 proc`.
fn children_cpu() -> Outcome<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, after_name) = stat.rsplit_once(')').ok_or("`/proc/self/stat` has no process name")?;
    let ticks = after_name.split_whitespace().skip(13).take(2).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

/// The cgroup v2 mount point, on unified and on hybrid hosts.
fn cgroup_root() -> Outcome<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mount = mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let mount_point = fields.next()?;
        (fields.next()? == "cgroup2").then(|| PathBuf::from(mount_point))
    });
    Ok(mount.ok_or("cgroup v2 is not mounted")?)
}

fn find_cgroups(dir: &Path, name: &str) -> Vec<PathBuf> {
    if dir.ends_with(name) {
        return vec![dir.to_owned()];
    }
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.flat_map(|entry| find_cgroups(&entry.path(), name)).collect()
}

fn cgroup_cpu(cgroup: &Path) -> Outcome<f64> {
    let stat = fs::read_to_string(cgroup.join("cpu.stat"))?;
    let usage = stat.lines().find_map(|line| line.strip_prefix("usage_usec ")).ok_or("no `usage_usec`")?;
    Ok(usage.parse::<f64>()? / 1e6)
}
