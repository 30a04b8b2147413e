//! Sends continuous requests to the public agents while every web server restarts. Agents must be drained first,
//! also during a rollback.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::full::assert_workload_runs;
use super::{APPLY, DESTROY, with_cleanup};
use crate::world::{APPLY_TIMEOUT, TestCluster, run_scenarios, scenario, setup};

const GROUPS: &[(&str, &str, u32)] =
    &[("masters", "master", 1), ("agents", "agent", 2), ("public", "public-agent", 2)];
/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest acceptable outage. It covers a request to each public agent that times out on a busy machine.
const MAX_OUTAGE: Duration = Duration::from_secs(10);
/// Minimum number of successful requests. One second of probing yields this many.
const MIN_RESPONSES: u32 = 20;
/// Delay between requests.
const PAUSE: Duration = Duration::from_millis(50);

/// Results of probing the service.
#[derive(Debug, Default)]
struct ProbeStats {
    answered: u32,
    failed: u32,
    longest_outage: Duration,
}

#[test]
fn service_stays_available_while_all_web_servers_restart() {
    let world = TestCluster::new("drain", GROUPS, "rollout: { minReady: 3s }\n");
    let before = LazyCell::new(|| world.units());

    run_scenarios(
        "drain",
        &world,
        &[
            APPLY,
            scenario("workload", &assert_workload_runs),
            setup("edit", &|world| {
                LazyCell::force(&before);
                world.configure_stack("settings: { web: { greeting: welcome } }");
            }),
            scenario("batch rollback", &|world| {
                assert_available_during(world, || assert_batch_rolls_back(world));
            }),
            scenario("retry", &|world| retry_drains_and_restarts_every_server(world, &before))
                .needs(&["batch rollback"]),
            DESTROY,
        ],
    );
}

fn assert_available_during(world: &TestCluster, rollout: impl FnOnce()) {
    let edges = ["public-1", "public-2"].map(|node| address(world, node));
    let (stop, prober) = start_probing(edges);
    with_cleanup(rollout, || stop.store(true, Ordering::Relaxed));

    let stats = prober.join().expect("the probe thread does not panic");
    eprintln!("{stats:?}");
    // The request count depends on how fast the rollout is, so the main criterion is the longest outage.
    assert!(stats.answered > MIN_RESPONSES && stats.longest_outage < MAX_OUTAGE, "{stats:?}");
}

fn retry_drains_and_restarts_every_server(world: &TestCluster, before: &BTreeMap<(String, String), String>) {
    assert_available_during(world, || {
        let changed = world.start(&["apply", "--yes", "--retry"]).wait(APPLY_TIMEOUT);
        assert_eq!(changed.code, 0, "{}", changed.tail());
    });

    let after = world.units();
    for node in world.nodes() {
        let unit = (node.clone(), "castrum-web.service".to_owned());
        assert_ne!(before[&unit], after[&unit], "the server of {node} was not restarted");
    }
    for agent in ["agents-1", "agents-2"] {
        let log = world.ssh(agent, "sudo journalctl -u castrum-agent --no-pager -o cat");
        assert!(log.contains("count=0") && log.contains("workload"), "{agent} was not drained\n{log}");
    }
    let states = world.etcdctl("masters-1", "get --prefix availability/ --print-value-only");
    assert_eq!(states.lines().collect::<Vec<_>>(), ["active"; 4]);
    world.assert_converged();
}

/// Makes a new setting break the web server on the first public agent that gets it. The private agent in the same
/// batch is healthy, but must roll back too.
fn assert_batch_rolls_back(world: &TestCluster) {
    let config = "/opt/castrum/active/web/config/index.html";
    let drop_in_dir = "/run/systemd/system/castrum-web.service.d";
    let refuses = format!("[Service]\\nExecStartPre=grep -q hello {config}\\n");
    world.ssh(
        "public-1",
        &format!("sudo mkdir {drop_in_dir} && printf '{refuses}' | sudo tee {drop_in_dir}/odd.conf"),
    );
    world.ssh("public-1", "sudo systemctl daemon-reload");
    let active_releases = || {
        ["agents-1", "agents-2", "public-1", "public-2"]
            .map(|node| world.exec(node, "readlink /opt/castrum/active"))
    };
    let server = ("agents-1".to_owned(), "castrum-web.service".to_owned());
    let before = active_releases();
    let started = world.units().remove(&server);
    let ran = world.apply();
    eprintln!("rolled back in {:?}", ran.took);
    let expected = "also rolled back, as part of the same batch: agents-1";
    assert!(ran.code == 23 && ran.stderr.contains(expected), "{}", ran.tail());
    assert_eq!(active_releases(), before, "every node should be back on its previous release");
    assert_ne!(world.units().remove(&server), started);
    world.ssh("public-1", &format!("sudo rm -r {drop_in_dir} && sudo systemctl daemon-reload"));
}

fn address(world: &TestCluster, node: &str) -> SocketAddr {
    let shown = world.ssh(node, "hostname -I");
    let first = shown.split_whitespace().next().expect("an address");
    SocketAddr::new(first.parse().expect("an address"), 80)
}

/// Probes the service in a thread until the returned flag is set. Like a load balancer, tries the second edge
/// if the first fails.
fn start_probing(edges: [SocketAddr; 2]) -> (Arc<AtomicBool>, JoinHandle<ProbeStats>) {
    let stop = Arc::new(AtomicBool::new(false));
    let stop_flag = Arc::clone(&stop);
    let prober = std::thread::spawn(move || {
        let mut stats = ProbeStats::default();
        let mut last = Instant::now();
        while !stop_flag.load(Ordering::Relaxed) {
            if edges.iter().any(|edge| answers(*edge)) {
                (stats.answered, stats.longest_outage, last) =
                    (stats.answered + 1, stats.longest_outage.max(last.elapsed()), Instant::now());
            } else {
                stats.failed += 1;
            }
            std::thread::sleep(PAUSE);
        }
        stats.longest_outage = stats.longest_outage.max(last.elapsed());
        stats
    });
    (stop, prober)
}

fn answers(edge: SocketAddr) -> bool {
    http_get(edge).is_ok_and(|answer| answer.contains(" 200 ") && answer.contains(" from public-"))
}

fn http_get(edge: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&edge, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: hello.castrum.test\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}
