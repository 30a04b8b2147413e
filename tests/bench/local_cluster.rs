//! Measures the creation of a Kubernetes cluster on `local` nodes, and the cost of its software. Needs root.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use castrum_artifacts::Cache;
use castrum_config::blueprint::StackConfig;
use castrum_planner::record::ClusterRecord;
use castrum_software::chart::Chart;
use castrum_software::helm;
use serde_json::{Value, json};

use crate::process::children_cpu;

pub(crate) type Outcome<T> = Result<T, Box<dyn Error>>;

pub(crate) const BLUEPRINT: &str = "\
apiVersion: castrum/v1
name: bench
sites: { here: { provider: local } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 2 }
stack: { name: kubernetes, version: 1.34.3 }
";
const NODES: usize = 3;
const APP_VALUES: &str =
    "{image: 'castrum.internal/system:1', port: 8080, command: [busybox, httpd, -f, -p, '8080']}";
pub(crate) const REPEATS: usize = 5;
const RELEASES: usize = 20;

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

/// Wall times in seconds. Each is the median of `REPEATS` runs.
#[derive(Debug, Clone, Copy)]
pub struct SoftwareCost {
    /// `plan` without changes, with no release and with `RELEASES`.
    pub empty_plan: f64,
    pub full_plan: f64,
    /// The installation of one app, by `castrum apply` and by `helm install --wait`.
    pub apply: f64,
    pub helm: f64,
}

/// Creates and destroys one master and two agents twice. The first cluster only fills the caches.
pub fn creation_cost(castrum: &Path) -> Outcome<CreationCost> {
    with_cluster(castrum, |_| Ok(()))?;
    Ok(with_cluster(castrum, |_| Ok(()))?.0)
}

/// Creates a cluster, measures the software layer on it, and destroys it.
pub fn software_cost(castrum: &Path) -> Outcome<SoftwareCost> {
    Ok(with_cluster(castrum, |dir| measure_software(castrum, dir))?.1)
}

pub(crate) fn with_cluster<T>(
    castrum: &Path,
    measure: impl FnOnce(&Path) -> Outcome<T>,
) -> Outcome<(CreationCost, T)> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("cluster.yaml"), BLUEPRINT)?;
    let result = create(castrum, dir.path()).and_then(|cost| Ok((cost, measure(dir.path())?)));
    let destroyed = run(castrum, dir.path(), &["destroy", "--yes"]);
    result.and_then(|result| destroyed.map(|_| result))
}

fn measure_software(castrum: &Path, dir: &Path) -> Outcome<SoftwareCost> {
    let declare = |count: usize| {
        let entries = (0..count)
            .map(|number| format!("  app-{number}: {{chart: castrum/app, values: {APP_VALUES}}}\n"));
        fs::write(
            dir.join("cluster.yaml"),
            format!("{BLUEPRINT}software:\n{}", entries.collect::<Vec<_>>().concat()),
        )
    };
    let plan = || {
        (0..REPEATS)
            .map(|_| run(castrum, dir, &["plan", "--detailed-exitcode"]))
            .collect::<Outcome<_>>()
            .map(median)
    };
    let empty_plan = plan()?;

    let cache = Cache::open(Cache::default_root())?;
    let program = tokio::runtime::Runtime::new()?.block_on(helm::program(&cache, &StackConfig::default()))?;
    let chart = helm::StagedChart::new(&Chart::built_in("app").ok_or("the catalog has no `app`")?)?;
    fs::write(dir.join("values.yaml"), APP_VALUES)?;
    run(castrum, dir, &["kubeconfig", "--out", "kubeconfig"])?;
    let mut apply = Vec::new();
    let mut plain = Vec::new();
    for count in 1..=REPEATS {
        declare(count)?;
        apply.push(run(castrum, dir, &["apply", "--yes"])?);
        let name = format!("plain-{count}");
        let chart = chart.path().display().to_string();
        plain.push(run(
            &program,
            dir,
            &["install", &name, &chart, "--wait", "--values=values.yaml", "--kubeconfig=kubeconfig"],
        )?);
    }
    declare(RELEASES)?;
    run(castrum, dir, &["apply", "--yes"])?;
    Ok(SoftwareCost { empty_plan, full_plan: plan()?, apply: median(apply), helm: median(plain) })
}

pub(crate) fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

fn create(castrum: &Path, dir: &Path) -> Outcome<CreationCost> {
    let before = children_cpu()?;
    let elapsed = run(castrum, dir, &["apply", "--yes"])?;
    let cli = children_cpu()? - before;

    let record = ClusterRecord::from_text(&fs::read_to_string(dir.join(".castrum/state.json"))?)?;
    let cluster = cgroup_root()?.join("castrum").join(record.pins.cluster_id.as_str());
    let agents = find_cgroups(&cluster, "castrum-agent.service");
    if agents.len() != NODES {
        return Err(format!("found {} node agents in `{}`", agents.len(), cluster.display()).into());
    }
    let agents = agents.iter().map(|agent| cgroup_cpu(agent)).sum::<Outcome<f64>>()?;
    Ok(CreationCost { elapsed, castrum_cpu: cli + agents, total_cpu: cli + cgroup_cpu(&cluster)? })
}

/// Runs a program in `dir`, and returns its wall time in seconds.
pub(crate) fn run(program: &Path, dir: &Path, args: &[&str]) -> Outcome<f64> {
    let started = Instant::now();
    output_of(program, dir, args)?;
    Ok(started.elapsed().as_secs_f64())
}

/// Runs a program in `dir`, and returns its standard output.
pub(crate) fn output_of(program: &Path, dir: &Path, args: &[&str]) -> Outcome<String> {
    let mut command = Command::new(std::path::absolute(program)?);
    command.args(args).current_dir(dir).env("XDG_CONFIG_HOME", dir.join("config"));
    let output = command.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(format!("`{}` failed:\n{}", args[0], String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Passes API objects to a kubectl command, such as `create`.
pub(crate) fn send_objects(castrum: &Path, dir: &Path, command: &[&str], items: &[Value]) -> Outcome<()> {
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    fs::write(dir.join("list.json"), list.to_string())?;

    let args = [&["kubectl", "--"], command, &["--validate=false", "--filename=list.json"]].concat();
    output_of(castrum, dir, &args).map(drop)
}

/// Runs a shell script as root on a node, and returns its standard output.
pub(crate) fn run_on_node(castrum: &Path, dir: &Path, node: &str, script: &str) -> Outcome<String> {
    let command = format!("sudo sh -ec '{}'", script.replace('\'', r"'\''"));
    output_of(castrum, dir, &["node", "ssh", node, "--", &command])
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
