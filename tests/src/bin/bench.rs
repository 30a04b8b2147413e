//! `make bench`: measures the cost of planning and applying, and compares boot time with its critical path.
//!
//! Each case runs in its own process so that peak memory is measured separately. Goals are printed next to
//! the measurements. With `--check`, a missed goal gives exit code 1. Other arguments select
//! entries of `BENCHMARKS`; `imaging`, `kubernetes` and `software` need root. `clouds CLOUD..` counts the API calls of these
//! providers instead.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, BufWriter};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_planner::forecast::forecast_outcome;
use castrum_planner::observed::Observed;
use castrum_planner::plan::Progress;
use castrum_planner::planner::plan;
use castrum_provider_sim::{ComponentBehavior, Latencies, Settings};
use castrum_tests::cloud::{Account, Call, CallKind, Cloud};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::DesiredFixture as _;
use castrum_tests::{clouds, footprint, imaging, local_cluster, makespan, scale_out, stack};

type Error = Box<dyn std::error::Error>;

/// The measurements of one case, by name.
type Measurements = BTreeMap<String, f64>;

/// A name, and a function that measures and prints rows.
type Benchmark = (&'static str, fn(&mut Table) -> Result<(), Error>);

const BENCHMARKS: &[Benchmark] = &[
    ("planning", report_planning),
    ("simulation", report_simulation),
    ("footprint", report_footprint),
    ("imaging", report_imaging),
    ("kubernetes", report_kubernetes),
    ("software", report_software),
];

fn main() -> Result<(), Error> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [subcommand, case, size, world @ ..] = args.as_slice()
        && subcommand == "case"
    {
        return run_case(case, size.parse()?, world.first());
    }
    let mut table = Table { met: true };
    if args.iter().any(|arg| arg == "clouds") {
        for cloud in Cloud::ALL.into_iter().filter(|cloud| args.iter().any(|arg| arg == cloud.name())) {
            tokio::runtime::Runtime::new()?.block_on(report_api_calls(&mut table, cloud));
        }
    } else {
        let selected: Vec<_> = args.iter().map(String::as_str).filter(|arg| *arg != "--check").collect();
        let names = BENCHMARKS.iter().map(|(name, _)| *name).collect::<Vec<_>>();
        if let Some(unknown) = selected.iter().find(|name| !names.contains(name)) {
            return Err(format!("unknown benchmark `{unknown}`; use one of {}", names.join(", ")).into());
        }
        for (_, report) in
            BENCHMARKS.iter().filter(|(name, _)| selected.is_empty() || selected.contains(name))
        {
            report(&mut table)?;
        }
    }
    if args.iter().any(|arg| arg == "--check") && !table.met {
        return Err("a goal was missed".into());
    }
    Ok(())
}

fn report_simulation(table: &mut Table) -> Result<(), Error> {
    let (thousand, ten_thousand) = (case("run", 1_000, None)?, case("run", 10_000, None)?);
    // Scaling is linear except for two effects: 1,000 nodes fit into the CPU caches, and each burst that
    // probes the provider's rate limit costs one more full plan.
    for (verb, goal_ratio) in [("apply", 20.0), ("destroy", 30.0)] {
        table.print_row(
            &format!("{verb} of 1,000 simulated nodes, no latency"),
            thousand[verb],
            "CPU-s",
            0.5,
        );
        table.print_row(
            &format!("{verb} of 10,000 nodes, relative to 1,000"),
            ten_thousand[verb] / thousand[verb],
            "times",
            goal_ratio,
        );
    }
    report_scale_out(table)?;
    for (nodes, goal) in [(50, 1.10), (500, 1.25)] {
        let boot = case("boot", nodes, None)?;
        let label =
            format!("boot of {nodes} nodes: {} s / {} s critical path", boot["taken"], boot["critical"]);
        table.print_row(&label, boot["ratio"], "", goal);
    }
    let creation = case("make", 1_000, None)?;
    for (key, bucket) in [("requests", "5 calls, 2/s"), ("machines", "1,000, 2/s")] {
        let value = |label: &str| creation[&format!("{key} {label}")];
        let label = format!("1,000 machines, {bucket}: {:.0} s / {:.0} s", value("taken"), value("bound"));
        table.print_row(&label, value("taken") / value("bound"), "", 1.05);
        let label = format!("  API calls: {} / {} needed", value("calls"), value("needed"));
        table.print_row(&label, value("calls") / value("needed"), "", 1.05);
    }
    Ok(())
}

fn report_footprint(table: &mut Table) -> Result<(), Error> {
    let agent = footprint::agent(&footprint::binary_path("castrum-agent"))?;
    table.print_row("agent binary size", agent.file, "MiB", 6.0);
    table.print_row("  resident memory when idle", agent.resident, "MiB", 8.0);
    table.print_row("  threads", agent.threads, "", 2.0);
    table.print_row(
        "plan of 3 nodes, including process startup",
        footprint::cold_plan(&footprint::binary_path("castrum"))?,
        "ms",
        30.0,
    );
    Ok(())
}

fn report_kubernetes(table: &mut Table) -> Result<(), Error> {
    let cost = local_cluster::creation_cost(&footprint::binary_path("castrum"))?;
    table.print_row("Kubernetes on 3 local nodes, apply to healthy", cost.elapsed, "s", 90.0);
    let label = format!("  Castrum's share: {:.1} / {:.1} CPU-s", cost.castrum_cpu, cost.total_cpu);
    table.print_row(&label, 100.0 * cost.castrum_cpu / cost.total_cpu, "%", 15.0);
    Ok(())
}

fn report_software(table: &mut Table) -> Result<(), Error> {
    let cost = local_cluster::software_cost(&footprint::binary_path("castrum"))?;
    let label = format!("plan with 20 releases, over {:.2} s with none", cost.empty_plan);
    table.print_row(&label, cost.full_plan - cost.empty_plan, "s", 1.0);
    let label = format!("install an app: {:.1} s / {:.1} s with plain Helm", cost.apply, cost.helm);
    table.print_row(&label, cost.apply / cost.helm, "x", 1.2);
    Ok(())
}

fn report_scale_out(table: &mut Table) -> Result<(), Error> {
    let added = case("add", 1_000, None)?;
    table.print_row("add a node to 1,000 (kubernetes): restarts on others", added["restarts"], "", 0.0);
    table.print_row("  manifests published to others", added["manifests"], "", f64::INFINITY);
    table.print_row("  time", added["seconds"], "s", f64::INFINITY);
    Ok(())
}

fn report_imaging(table: &mut Table) -> Result<(), Error> {
    let times = imaging::write_times(&footprint::binary_path("castrum-imager"))?;
    let label = format!("imager, 1 GiB: {:.2} s / {:.2} s for zstd -d | dd", times.imager, times.pipeline);
    table.print_row(&label, times.imager / times.pipeline, "times", 1.3);
    let memory = imaging::installer_memory(&footprint::binary_path("castrum"), 20)?;
    table.print_row("installer's peak memory, 20 metal hosts at once", memory, "MiB", 150.0);
    Ok(())
}

/// Prints the API calls that create a cluster, and those of a plan with no changes.
async fn report_api_calls(table: &mut Table, cloud: Cloud) {
    let mut goal = f64::INFINITY;
    for nodes in [10, 200] {
        let account = Account::start(cloud).await;
        account.try_ask::<serde_json::Value>("quota", serde_json::json!({ "cpus": 4 * nodes })).await;
        let mut cluster = account.declare(small(0).limits(|limits| limits.boot_seconds = 3_600)).await;
        // Moto and the OpenStack testbed are so slow that calls time out if 200 machines are created at once.
        let batch = if matches!(cloud, Cloud::Aws | Cloud::OpenStack) { 10 } else { nodes };
        for size in (1..=nodes / batch).map(|number| number * batch) {
            cluster.cluster.blueprint.groups.get_mut("agents").expect("a group").count = size - 4;
            let (outcome, _) = cluster.apply().await;
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan.failures);
        }
        let creation = account.proxy.take_calls();
        assert_eq!(cluster.plan().await, BTreeMap::new());
        let plan = account.proxy.take_calls();
        let count = |calls: &[Call], kind| {
            calls.iter().filter(|call| call.kind == kind).fold(0.0, |count, _| count + 1.0)
        };
        let rows = [
            (
                format!("{cloud}, {nodes} nodes: create, mutations"),
                count(&creation, CallKind::Mutation),
                f64::INFINITY,
            ),
            (
                "  create, reads and polls".to_owned(),
                count(&creation, CallKind::Read) + count(&creation, CallKind::NextPage),
                f64::INFINITY,
            ),
            ("  plan with no changes, first pages".to_owned(), count(&plan, CallKind::Read), goal),
            (
                "  plan with no changes, further pages".to_owned(),
                count(&plan, CallKind::NextPage),
                f64::INFINITY,
            ),
        ];
        for (label, calls, goal) in rows {
            table.print_row(&label, calls, "calls", goal);
        }
        goal = count(&plan, CallKind::Read);
    }
}

fn report_planning(table: &mut Table) -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let mut all = Vec::new();
    for nodes in [10_000, 100_000] {
        let world = dir.path().join(format!("{nodes}.json"));
        let fresh = case("fresh", nodes, None)?;
        let preview = case("preview", nodes, Some(&world))?;
        all.push((fresh, preview, case("converged", nodes, Some(&world))?));
        fs::remove_file(world)?;
    }
    let [(fresh, preview, converged), (fresh_10, preview_10, converged_10)] = all.as_slice() else {
        return Ok(());
    };
    table.print_row("plan of 10,000 nodes, empty site", fresh["cpu"], "CPU-s", 1.0);
    table.print_row("  peak memory", fresh["rss"], "MiB", 150.0);
    table.print_row("plan of 10,000 nodes, converged", converged["converged"], "CPU-s", 1.0);
    table.print_row("  peak memory", converged["rss"], "MiB", 150.0);
    table.print_row("plan of 10,000 nodes, waves pending", converged["waves"], "CPU-s", 1.0);
    table.print_row(
        "plan of 100,000, empty site, relative to 10,000",
        fresh_10["cpu"] / fresh["cpu"],
        "times",
        12.0,
    );
    table.print_row(
        "plan of 100,000, converged, relative to 10,000",
        converged_10["converged"] / converged["converged"],
        "times",
        12.0,
    );
    table.print_row(
        "plan of 100,000, waves pending, relative to 10,000",
        converged_10["waves"] / converged["waves"],
        "times",
        12.0,
    );
    table.print_row("preview of 10,000 nodes, all rounds", preview["cpu"], "CPU-s", f64::INFINITY);
    table.print_row("  peak memory", preview["rss"], "MiB", f64::INFINITY);
    table.print_row(
        "preview of 100,000, relative to 10,000",
        preview_10["cpu"] / preview["cpu"],
        "times",
        12.0,
    );
    Ok(())
}

/// Prints the result rows and tracks whether all goals were met.
struct Table {
    met: bool,
}

impl Table {
    fn print_row(&mut self, label: &str, value: f64, unit: &str, goal: f64) {
        self.met &= value <= goal;
        let verdict = match (goal.is_finite(), value <= goal) {
            (false, _) => String::new(),
            (true, true) => format!("goal {goal:>6.2}  met"),
            (true, false) => format!("goal {goal:>6.2}  MISSED"),
        };
        println!("{label:<52} {value:>9.3} {unit:<6} {verdict}");
    }
}

fn case(name: &str, size: u32, world: Option<&Path>) -> Result<Measurements, Error> {
    let mut command = Command::new(std::env::current_exe()?);
    let output = command.args(["case", name, &size.to_string()]).args(world).output()?;
    if !output.status.success() {
        return Err(format!("{name} {size}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn run_case(name: &str, nodes: u32, world: Option<&String>) -> Result<(), Error> {
    let world = || world.map(Path::new).ok_or("this case needs the path of a saved cluster state");
    let measured = match name {
        "fresh" => bench_plan_empty(nodes)?,
        "preview" => bench_preview(nodes, world()?)?,
        "converged" => bench_plan_converged(nodes, world()?)?,
        "run" => bench_run(nodes)?,
        "boot" => bench_boot(nodes),
        "add" => bench_scale_out(nodes)?,
        "make" => bench_create(nodes),
        _ => return Err(format!("unknown case `{name}`").into()),
    };
    println!("{}", serde_json::to_string(&measured)?);
    Ok(())
}

/// A cluster of `nodes` nodes: five masters, and the rest spread over 49 groups of agent nodes.
fn cluster(nodes: u32) -> Cluster {
    let mut cluster = Cluster::new(stack::stack()).group("masters", Role::Master, 5.min(nodes));
    let rest = nodes.saturating_sub(5);
    for group in 0..49 {
        let count = rest / 49 + u32::from(group < rest % 49);
        let role = if group == 0 { Role::PublicAgent } else { Role::Agent };
        cluster = cluster.group(&format!("group-{group:02}"), role, count);
    }
    cluster.limits(|limits| limits.boot_seconds = 3_600)
}

fn now() -> Timestamp {
    Timestamp(1_900_000_000_000)
}

/// Plans a cluster that does not exist yet.
fn bench_plan_empty(nodes: u32) -> Result<Measurements, Error> {
    let desired = cluster(nodes).desired();
    let (observed, planned) = (Observed::default(), cpu()?);
    let plan = plan(&desired, &observed, now())?;
    let measured = [("cpu", cpu()? - planned), ("rss", peak_mib()?)];
    assert!(!plan.steps.is_empty() && plan.blocked.len() >= nodes as usize);
    Ok(named(measured))
}

/// Previews the creation of the cluster and saves the resulting state to `path`.
fn bench_preview(nodes: u32, path: &Path) -> Result<Measurements, Error> {
    let desired = cluster(nodes).desired();
    let before = cpu()?;
    let preview = forecast_outcome(&desired, &Observed::default(), now())?;
    let measured = [("cpu", cpu()? - before), ("rss", peak_mib()?)];
    assert_eq!(preview.forecast.progress, Progress::Converged);
    let file = BufWriter::new(File::create(path)?);
    serde_json::to_writer(file, &(preview.desired.state.bootstrap_nodes(), &preview.observed))?;
    Ok(named(measured))
}

/// Plans an existing cluster twice: once converged, and once with the last components in boot order not yet
/// enabled on any node.
fn bench_plan_converged(nodes: u32, path: &Path) -> Result<Measurements, Error> {
    let (bootstrap_nodes, mut observed): (BTreeMap<ComponentName, NodeName>, Observed) =
        serde_json::from_reader(BufReader::new(File::open(path)?))?;
    let desired = cluster(nodes).desired().with_bootstrap_nodes(&bootstrap_nodes);
    let loaded = peak_mib()?;
    let before = cpu()?;
    let converged = plan(&desired, &observed, now())?;
    let converged_cpu = cpu()? - before;
    let rss = peak_mib()?;
    assert_eq!((converged.progress(), converged.steps.len()), (Progress::Converged, 0));
    for node in observed.nodes.values_mut() {
        let late = ["pool", "net", "edge"].map(|name| name.parse::<ComponentName>().expect("a valid name"));
        node.enabled.retain(|name| !late.contains(name));
        let Some(heartbeat) = &mut node.heartbeat else { continue };
        Arc::make_mut(&mut heartbeat.status).components.retain(|name, _| !late.contains(name));
        node.published = None;
        Arc::make_mut(&mut heartbeat.status).content = None;
    }
    let before = cpu()?;
    let pending = plan(&desired, &observed, now())?;
    let pending_cpu = cpu()? - before;
    assert!(pending.steps.len() + 10 > nodes as usize, "{} steps", pending.steps.len());
    Ok(named([("converged", converged_cpu), ("waves", pending_cpu), ("loaded", loaded), ("rss", rss)]))
}

/// Runs `apply` and `destroy` in a simulated world without latency.
fn bench_run(nodes: u32) -> Result<Measurements, Error> {
    let mut measured = Ok(Measurements::new());
    on_sim(async { measured = apply_and_destroy(nodes).await });
    measured
}

async fn apply_and_destroy(nodes: u32) -> Result<Measurements, Error> {
    let harness = Harness::new(cluster(nodes), Settings::instant());
    let desired = harness.desired();
    let (engine, _canceller) = harness.engine_with_listeners(Vec::new());
    let before = cpu()?;
    let outcome = engine.converge(desired).await?;
    let apply = cpu()? - before;
    assert_eq!(outcome.progress, Some(Progress::Converged));
    assert_eq!(harness.world.audit().agents, nodes as usize);
    drop((engine, outcome));
    let (engine, _canceller) = harness.engine_with_listeners(Vec::new());
    let before = cpu()?;
    let outcome = engine.destroy().await;
    let destroy = cpu()? - before;
    assert_eq!((outcome.progress, harness.world.audit().resources), (Some(Progress::Converged), 0));
    Ok(named([("apply", apply), ("destroy", destroy), ("rss", peak_mib()?)]))
}

fn bench_scale_out(nodes: u32) -> Result<Measurements, Error> {
    let added = scale_out::add_one_agent(nodes);
    Ok(named([
        ("restarts", u32::try_from(added.restarts.len())?.into()),
        ("manifests", u32::try_from(added.manifests)?.into()),
        ("seconds", added.elapsed.as_secs_f64()),
    ]))
}

/// Compares the time to create machines (30 s each) under the EC2 rate limits with its lower bound.
fn bench_create(machines: u32) -> Measurements {
    let mut measured = Measurements::new();
    for (key, buckets) in [("requests", clouds::ec2()), ("machines", clouds::ec2_machines())] {
        let makespan = makespan::measure(machines, buckets);
        let bound = makespan.critical.max(makespan.rate_limited);
        let values = [
            ("taken", makespan.taken),
            ("bound", bound),
            ("calls", makespan.calls),
            ("needed", makespan.needed),
        ];
        measured.extend(values.map(|(name, value)| (format!("{key} {name}"), value)));
    }
    measured
}

/// Compares the time until the cluster is healthy with its critical path.
fn bench_boot(nodes: u32) -> Measurements {
    let settings = clouds::fixed_latencies(4_000, BTreeMap::new());
    let (latency, component) = (settings.latency, settings.component.clone());
    let mut taken = 0;
    on_sim(async {
        let harness = Harness::new(cluster(nodes), settings);
        let begun = harness.world.now();
        let (engine, _canceller) = harness.engine_with_listeners(Vec::new());
        let outcome = engine.converge(harness.desired()).await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged));
        taken = harness.world.last_change().since(begun);
    });
    let critical = critical_path(&latency, &component);
    #[expect(clippy::cast_precision_loss, reason = "milliseconds of an hour")]
    let ratio = taken as f64 / critical as f64;
    #[expect(clippy::cast_precision_loss, reason = "milliseconds of an hour")]
    named([("ratio", ratio), ("taken", taken as f64 / 1000.0), ("critical", critical as f64 / 1000.0)])
}

/// The longest chain of dependent delays, in milliseconds: observe, network, machine, boot, node agent, then
/// the components `runtime`, `engine`, `pool` and `edge` on a public agent.
///
/// The masters come first. They receive one bundle (the others upload in parallel) and bootstrap the pool
/// that the other nodes join. Each wave is published, fetched, started, checked and reported.
fn critical_path(latency: &Latencies, component: &ComponentBehavior) -> u64 {
    let round_trip = latency.publish.low + latency.deliver.low + latency.report.low;
    let process = component.fetch.low + component.start.low + component.check.low + round_trip;
    let membership = component.join.low + component.check.low + round_trip;
    let machines = latency.observe.low + latency.network.low + latency.machine.low;
    let agent_runs = latency.enroll.low + latency.report.low + latency.upload.low;
    let bootstrapped = machines + latency.boot.low + agent_runs + 2 * process + membership;
    // Agent machines are created once the masters have addresses.
    let joined = latency.machine.low + latency.boot.low + latency.join.low + latency.report.low;
    bootstrapped.max(machines + joined + 2 * process) + membership + process
}

fn named<const N: usize>(values: [(&str, f64); N]) -> Measurements {
    values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The CPU time that this process has used, in seconds.
fn cpu() -> Result<f64, Error> {
    let mut nanos = 0.0;
    for task in fs::read_dir("/proc/self/task")? {
        let text = fs::read_to_string(task?.path().join("schedstat"))?;
        nanos += text.split_whitespace().next().unwrap_or_default().parse::<f64>()?;
    }
    Ok(nanos / 1e9)
}

/// The peak resident memory of this process, in MiB.
fn peak_mib() -> Result<f64, Error> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no VmHWM")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
}
