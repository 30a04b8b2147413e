//! `make bench`: measures the cost of planning and applying, and compares boot time with its critical path.
//!
//! Goals are printed next to the measurements. With `--check`, a missed goal gives exit code 1. Other arguments select
//! entries of `BENCHMARKS`; `imaging`, `kubernetes`, `kubeadm`, `nodes`, `controllers`, `policies`, `metrics`, `software`, `volumes`, `backups`, `wireguard` and `fleet` need root. `clouds CLOUD..` counts the API calls
//! of these providers instead.

mod backups;
mod controllers;
mod fleet;
mod footprint;
mod imaging;
mod inputs;
mod local_cluster;
mod metrics;
mod policies;
mod process;
mod scale;
mod volumes;
mod wireguard;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use castrum_model::names::Role;
use castrum_planner::plan::Progress;
use castrum_provider_sim::{ComponentBehavior, Latencies};
use castrum_tests::cloud::{Account, Call, CallKind, Cloud};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::{binary_path, clouds, makespan, scale_out, stack};

use crate::process::Usage;
use crate::scale::Project;

type Error = Box<dyn std::error::Error>;

/// The measurements of one case, by name.
type Measurements = BTreeMap<String, f64>;

/// A name, and a function that measures and prints rows.
type Benchmark = (&'static str, fn(&mut Table) -> Result<(), Error>);

const BENCHMARKS: &[Benchmark] = &[
    ("scale", report_scale),
    ("simulation", report_simulation),
    ("footprint", report_footprint),
    ("inputs", report_inputs),
    ("imaging", report_imaging),
    ("kubernetes", report_kubernetes),
    ("kubeadm", report_kubeadm),
    ("nodes", report_nodes),
    ("controllers", report_controllers),
    ("policies", report_policies),
    ("metrics", report_metrics),
    ("software", report_software),
    ("volumes", report_volumes),
    ("backups", report_backups),
    ("wireguard", report_wireguard),
    ("fleet", report_fleet),
];

fn main() -> Result<(), Error> {
    let args: Vec<String> = std::env::args().skip(1).collect();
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
    report_scale_out(table)?;
    for (nodes, goal) in [(50, 1.10), (500, 1.25)] {
        let boot = bench_boot(nodes);
        let label =
            format!("boot of {nodes} nodes: {} s / {} s critical path", boot["taken"], boot["critical"]);
        table.print_row(&label, boot["ratio"], "", goal);
    }
    let creation = bench_create(1_000);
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
    let agent = footprint::agent(&binary_path("castrum-agent"))?;
    table.print_row("agent binary size", agent.file, "MiB", 6.0);
    table.print_row("  resident memory when idle", agent.resident, "MiB", 8.0);
    table.print_row("  threads", agent.threads, "", 2.0);
    table.print_row(
        "plan of 3 nodes, including process startup",
        footprint::cold_plan(&binary_path("castrum"))?,
        "ms",
        30.0,
    );
    Ok(())
}

fn report_inputs(table: &mut Table) -> Result<(), Error> {
    let castrum = binary_path("castrum");
    for input in &inputs::INPUTS {
        let usual = input.cost(&castrum, input.usual_bytes)?;
        let label = format!("validate, {} of {} MB", input.name, input.usual_bytes / 1_000_000);
        table.print_usage(&label, &usual, f64::INFINITY, f64::INFINITY);

        let tenfold = input.cost(&castrum, 10 * input.usual_bytes)?;
        table.print_usage("  ten times that size", &tenfold, 12.0 * usual.cpu, 12.0 * usual.megabytes);
        table.print_usage("  refusal of an oversized one", &input.cost_of_refusal(&castrum)?, 2.0, 300.0);
    }
    Ok(())
}

fn report_kubernetes(table: &mut Table) -> Result<(), Error> {
    let cost = local_cluster::creation_cost(&binary_path("castrum"))?;
    table.print_row("Kubernetes on 3 local nodes, apply to healthy", cost.elapsed, "s", 90.0);
    let label = format!("  Castrum's share: {:.1} / {:.1} CPU-s", cost.castrum_cpu, cost.total_cpu);
    table.print_row(&label, 100.0 * cost.castrum_cpu / cost.total_cpu, "%", 15.0);
    Ok(())
}

fn report_kubeadm(table: &mut Table) -> Result<(), Error> {
    let times = run_script("kubeadm.py")?;
    let kubeadm = times["kubeadm pod"];
    table.print_row("kubeadm, from booted hosts to a pod that answers", kubeadm, "s", f64::INFINITY);
    table.print_row("  CPU time", times["kubeadm cpu"], "CPU-s", f64::INFINITY);
    for (case, label, goal) in [("same", "the same components", 0.65), ("default", "the default stack", 1.0)]
    {
        let value = |name: &str| times[&format!("{case} {name}")];
        table.print_row(
            &format!("Castrum with {label}: {:.1} s", value("pod")),
            value("pod") / kubeadm,
            "times",
            goal,
        );
        table.print_row("  until `apply` has verified every node", value("command"), "s", f64::INFINITY);
        table.print_row("  CPU time", value("cpu"), "CPU-s", f64::INFINITY);
    }
    Ok(())
}

fn report_nodes(table: &mut Table) -> Result<(), Error> {
    let usage = run_script("nodes.py")?;
    let none = f64::INFINITY;
    let goals = [("agent", [350.0, 450.0, 0.3]), ("master", [none; 3]), ("server", [900.0, none, none])];
    for (role, [memory, disk, cpu]) in goals {
        let value = |name: &str| usage[&format!("{role} {name}")];
        table.print_row(&format!("idle {role}: memory with the OS (PSS)"), value("memory"), "MiB", memory);
        table.print_row("  of which anonymous", value("anonymous memory"), "MiB", none);
        table.print_row("  disk without the OS image", value("disk"), "MB", disk);
        table.print_row("  share of a core, all processes", value("cpu"), "%", f64::INFINITY);
        table.print_row("  share of a core, Castrum's own processes", value("own cpu"), "%", cpu);
    }
    Ok(())
}

/// Runs a script of `tests/bench`, which prints its measurements as JSON.
fn run_script(name: &str) -> Result<Measurements, Error> {
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("bench").join(name));
    let output = script.arg(binary_path("castrum")).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("`{name}` ended with {}; see its output above", output.status).into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn report_controllers(table: &mut Table) -> Result<(), Error> {
    let cost = controllers::cost(&binary_path("castrum"))?;
    let nodes = controllers::NODES;
    table.print_row("idle memory of the controllers on an agent (PSS)", cost.idle_memory, "MiB", 25.0);
    table.print_row(&format!("  with {nodes} Nodes"), cost.large_cluster_memory, "MiB", f64::INFINITY);
    table.print_row(&format!("start, list {nodes} Nodes and program their routes"), cost.routes, "s", 2.0);
    Ok(())
}

fn report_volumes(table: &mut Table) -> Result<(), Error> {
    let cost = volumes::cost(&binary_path("castrum"))?;
    let label = format!("move of 2 GiB: {:.1} s / {:.1} s for rsync", cost.command, cost.plain);
    table.print_row(&label, cost.command / cost.plain, "", 1.5);
    table.print_row("  longest downtime of its pod", cost.downtime, "s", 20.0);
    let [small, large] = cost.cold_downtimes;
    let label = format!("downtime, 8 GiB uncached: {large:.1} s / {small:.1} s for 1 GiB");
    table.print_row(&label, large / small, "", 1.5);
    Ok(())
}

fn report_wireguard(table: &mut Table) -> Result<(), Error> {
    let rates = wireguard::throughput(&binary_path("castrum"))?;
    let label = format!("pods: {:.0} / {:.0} Mbit/s for a hand-made tunnel", rates.pods, rates.hand_made);
    let ratio = rates.pods / rates.hand_made;
    table.print_verdict(&label, ratio, "", 0.9, ratio >= 0.9);

    let added = scale_out::add_one_agent(1_000, "wireguard");
    table.print_row(
        "restarts when an agent joins 1,000 simulated nodes",
        u32::try_from(added.restarts.len())?.into(),
        "",
        0.0,
    );
    Ok(())
}

fn report_backups(table: &mut Table) -> Result<(), Error> {
    let cost = backups::cost(&binary_path("castrum"))?;
    for (first, (name, goal)) in cost.first_backups.iter().zip([("XFS", 1.5), ("ext4", f64::INFINITY)]) {
        let label =
            format!("backup of 2 GiB on {name}: {:.1} s / {:.1} s for restic", first.command, first.plain);
        table.print_row(&label, first.command / first.plain, "", goal);
        table.print_row("  peak memory on the master and the agent", first.memory, "MiB", 512.0);
    }

    table.print_row("longest pause on XFS, 1,000 files", cost.pauses[0], "s", 1.0);
    table.print_row("longest pause on ext4, 100 MiB of changed files", cost.pauses[1], "s", 3.0);
    table.print_row("requests to list 2,000 backups", cost.listing_requests, "", 20.0);
    Ok(())
}

fn report_policies(table: &mut Table) -> Result<(), Error> {
    let cost = policies::cost(&binary_path("castrum"))?;
    let label = format!("slowest change with {} policies and {} pods", policies::POLICIES, policies::PODS);
    table.print_row(&label, cost.latency, "s", 1.0);
    let label = format!(
        "throughput lost: {:.0} MB/s, {:.0} without policies",
        cost.throughput_with, cost.throughput_without
    );
    table.print_row(&label, 100.0 * (1.0 - cost.throughput_with / cost.throughput_without), "%", 10.0);
    Ok(())
}

fn report_metrics(table: &mut Table) -> Result<(), Error> {
    let memory = metrics::memory(&binary_path("castrum"))?;
    table.print_row(
        &format!("peak memory of the metrics API with {} pods", metrics::PODS),
        memory,
        "MiB",
        40.0,
    );
    Ok(())
}

fn report_software(table: &mut Table) -> Result<(), Error> {
    let cost = local_cluster::software_cost(&binary_path("castrum"))?;
    let label = format!("plan with 20 releases, over {:.2} s with none", cost.empty_plan);
    table.print_row(&label, cost.full_plan - cost.empty_plan, "s", 1.0);
    let label = format!("install an app: {:.1} s / {:.1} s with plain Helm", cost.apply, cost.helm);
    table.print_row(&label, cost.apply / cost.helm, "x", 1.2);
    Ok(())
}

fn report_fleet(table: &mut Table) -> Result<(), Error> {
    let times = fleet::times(&binary_path("castrum"))?;
    let nodes = fleet::AGENTS;
    let label =
        format!("2 MiB to {nodes} nodes: {:.1} s / {:.2} s for one copy", times.distribution, times.one_copy);
    table.print_row(&label, times.distribution / times.one_copy, "times", 8.0);
    table.print_row(&format!("status of {nodes} agents and their master"), times.status, "s", 0.5);
    Ok(())
}

fn report_scale_out(table: &mut Table) -> Result<(), Error> {
    let added = bench_scale_out(1_000)?;
    table.print_row("add a node to 1,000 (kubernetes): restarts on others", added["restarts"], "", 0.0);
    table.print_row("  manifests published to others", added["manifests"], "", f64::INFINITY);
    table.print_row("  time", added["seconds"], "s", f64::INFINITY);
    Ok(())
}

fn report_imaging(table: &mut Table) -> Result<(), Error> {
    let times = imaging::write_times(&binary_path("castrum-imager"))?;
    let label = format!("imager, 1 GiB: {:.2} s / {:.2} s for zstd -d | dd", times.imager, times.pipeline);
    table.print_row(&label, times.imager / times.pipeline, "times", 1.3);
    let memory = imaging::installer_memory(&binary_path("castrum"), 20)?;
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

fn report_scale(table: &mut Table) -> Result<(), Error> {
    let max_nodes = match std::env::var_os("CASTRUM_BENCH_MAX_NODES") {
        None => u32::MAX,
        Some(value) => value.to_string_lossy().parse().map_err(|_| {
            format!("`CASTRUM_BENCH_MAX_NODES` is `{}`; set it to a number of nodes", value.display())
        })?,
    };
    let project = |nodes: u32| {
        if nodes > max_nodes {
            println!("{nodes} nodes: skipped, because CASTRUM_BENCH_MAX_NODES is {max_nodes}");
            return Ok(None);
        }
        Project::castrum(nodes).map(Some)
    };
    let apply = ["apply", "--yes"];
    let no_goal = f64::INFINITY;

    let Some(cluster) = project(100)? else { return Ok(()) };
    let hundred = cluster.measure(&apply)?;
    table.print_usage("apply of 100 nodes", &hundred, no_goal, no_goal);

    let Some(cluster) = project(1_000)? else { return Ok(()) };
    let terraform = terraform_project(1_000)?;
    let thousand = cluster.measure(&apply)?;
    table.print_usage("apply of 1,000 nodes", &thousand, no_goal, 130.0);
    table.print_growth("  CPU relative to 100 nodes", &hundred, &thousand);
    if let Some(terraform) = &terraform {
        let usage = terraform.measure(&["apply", "-auto-approve"])?;
        table.print_comparison(&usage, &thousand, no_goal);
        table.print_without_simulator(&usage, &thousand, 25.0);
    }
    if thousand.exceeded.is_none() {
        report_later_plans(table, &cluster, terraform.as_ref())?;
    }

    let Some(cluster) = project(10_000)? else { return Ok(()) };
    let plan = cluster.measure(&["plan"])?;
    table.print_usage("plan of 10,000 new nodes", &plan, no_goal, 150.0);
    if let Some(terraform) = terraform_project(10_000)? {
        table.print_comparison(&terraform.measure(&["plan"])?, &plan, 30.0);
    }
    let ten_thousand = cluster.measure(&apply)?;
    table.print_usage("apply of 10,000 nodes", &ten_thousand, no_goal, no_goal);
    table.print_growth("  CPU relative to 1,000 nodes", &thousand, &ten_thousand);
    Ok(())
}

/// Measures the plans for a cluster of 1,000 nodes that is no longer new.
fn report_later_plans(
    table: &mut Table,
    cluster: &Project,
    terraform: Option<&Project>,
) -> Result<(), Error> {
    cluster.measure(&["keys", "rotate", "--yes"])?;
    // A plan does not save the simulated world, so its nodes would otherwise finish the rotation again in every plan.
    cluster.measure(&["apply", "--yes"])?;

    // With this flag, a plan that has changes fails the benchmark.
    let unchanged = cluster.measure_median(&["plan", "--detailed-exitcode"])?;
    table.print_usage(
        "plan of 1,000 nodes with rotated keys, no changes",
        &unchanged,
        f64::INFINITY,
        f64::INFINITY,
    );
    if let Some(terraform) = terraform {
        let usage = terraform.measure_median(&["plan", "-detailed-exitcode"])?;
        table.print_comparison(&usage, &unchanged, 10.0);
        table.print_without_simulator(&usage, &unchanged, f64::INFINITY);
    }

    cluster.resize_agents()?;
    let replacement = cluster.measure_median(&["plan"])?;
    table.print_usage(
        "plan that replaces every agent, in batches of 10 %",
        &replacement,
        f64::INFINITY,
        300.0,
    );
    if let Some(terraform) = terraform {
        terraform.resize_agents()?;
        let usage = terraform.measure_median(&["plan"])?;
        table.print_comparison(&usage, &replacement, 2.0);
        table.print_without_simulator(&usage, &replacement, f64::INFINITY);
    }
    Ok(())
}

fn terraform_project(resources: u32) -> Result<Option<Project>, Error> {
    let Some(program) = scale::installed_terraform() else {
        println!("Terraform: skipped, because neither `terraform` nor `tofu` is on PATH");
        return Ok(None);
    };
    Project::terraform(program, resources).map(Some)
}

/// Prints the result rows and tracks whether all goals were met.
struct Table {
    met: bool,
}

impl Table {
    /// Prints a value that must be at most `goal`. An infinite goal is not printed.
    fn print_row(&mut self, label: &str, value: f64, unit: &str, goal: f64) {
        self.print_verdict(label, value, unit, goal, value <= goal);
    }

    /// Prints a process's CPU time, its peak memory and the simulator's share. A killed process misses its goals.
    fn print_usage(&mut self, label: &str, usage: &Usage, cpu_goal: f64, memory_goal: f64) {
        let note = usage.exceeded.as_ref().map_or_default(|limit| format!(" (killed at {limit})"));
        for (label, value, unit, goal) in [
            (format!("{label}{note}"), usage.cpu, "CPU-s", cpu_goal),
            ("  peak memory".to_owned(), usage.megabytes, "MB", memory_goal),
        ] {
            self.print_verdict(&label, value, unit, goal, usage.exceeded.is_none() && value <= goal);
        }
        if let Some(simulator) = scale::simulator_cpu(usage) {
            let label = format!("  CPU in the simulator ({:.0}%)", 100.0 * simulator / usage.cpu);
            self.print_row(&label, simulator, "CPU-s", f64::INFINITY);
        }
    }

    /// Prints the cost of Terraform's command, and the ratio of its CPU time to Castrum's, which must be at least `goal`.
    fn print_comparison(&mut self, terraform: &Usage, castrum: &Usage, goal: f64) {
        let note = terraform.exceeded.as_ref().map_or_default(|limit| format!(" (killed at {limit})"));
        self.print_row(
            &format!("  Terraform, as many resources{note}"),
            terraform.cpu,
            "CPU-s",
            f64::INFINITY,
        );
        self.print_row("    peak memory", terraform.megabytes, "MB", f64::INFINITY);
        let ratio = terraform.cpu / castrum.cpu;
        let met = castrum.exceeded.is_none() && (ratio >= goal || goal.is_infinite());
        self.print_verdict("  less CPU than Terraform", ratio, "times", goal, met);
    }

    /// Prints the same ratio without the CPU time of the simulator, which stands for the provider and the nodes.
    fn print_without_simulator(&mut self, terraform: &Usage, castrum: &Usage, goal: f64) {
        let ratio = terraform.cpu / (castrum.cpu - scale::simulator_cpu(castrum).unwrap_or_default());
        self.print_verdict(
            "    without the simulator",
            ratio,
            "times",
            goal,
            ratio >= goal || goal.is_infinite(),
        );
    }

    /// Prints the growth in CPU time for ten times the nodes.
    fn print_growth(&mut self, label: &str, smaller: &Usage, larger: &Usage) {
        let ratio = larger.cpu / smaller.cpu;
        let goal = 12.0;
        let finished = smaller.exceeded.is_none() && larger.exceeded.is_none();
        self.print_verdict(label, ratio, "times", goal, finished && ratio <= goal);
    }

    fn print_verdict(&mut self, label: &str, value: f64, unit: &str, goal: f64, met: bool) {
        self.met &= met;
        let verdict = match (goal.is_finite(), met) {
            (false, _) => String::new(),
            (true, true) => format!("goal {goal:>6.2}  met"),
            (true, false) => format!("goal {goal:>6.2}  MISSED"),
        };
        println!("{label:<52} {value:>9.3} {unit:<6} {verdict}");
    }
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

fn bench_scale_out(nodes: u32) -> Result<Measurements, Error> {
    let added = scale_out::add_one_agent(nodes, "vxlan");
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
    let latency = settings.latency;
    let component = settings.component.clone();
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
/// The masters come first. They receive one bundle (the others upload in parallel).
/// Each wave is published, fetched, started, checked and reported.
fn critical_path(latency: &Latencies, component: &ComponentBehavior) -> u64 {
    let round_trip = latency.publish.low + latency.deliver.low + latency.report.low;
    let process = component.fetch.low + component.start.low + component.check.low + round_trip;
    let pool = component.check.low + round_trip;
    let machines = latency.observe.low + latency.network.low + latency.machine.low;
    let agent_runs = latency.enroll.low + latency.report.low + latency.upload.low;
    let store = machines + latency.boot.low + agent_runs + process;
    // Agent machines are created once the masters have addresses.
    let joined = latency.machine.low + latency.boot.low + latency.join.low + latency.report.low;
    store.max(machines + joined + 2 * process) + pool + process
}

fn named<const N: usize>(values: [(&str, f64); N]) -> Measurements {
    values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
