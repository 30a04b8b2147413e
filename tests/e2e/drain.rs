//! A service is asked without a break while every engine is restarted: agents send their workload away first, also on the way back.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::full::work_is_done;
use crate::world::{APPLY, World};

const GROUPS: &[(&str, &str, u32)] =
    &[("masters", "master", 1), ("agents", "agent", 2), ("public", "public-agent", 2)];
/// How long an answer may take.
const PATIENCE: Duration = Duration::from_secs(3);
/// The longest time without an answer: a name leads to where a task was for a second after it went, and a way in that has just
/// begun again knows no tasks for some more.
const GAP: Duration = Duration::from_secs(20);
/// So many questions are answered in a second of the change alone.
const LEAST: u32 = 20;
/// Between two questions.
const PAUSE: Duration = Duration::from_millis(50);

/// What came of asking.
#[derive(Debug, Default)]
struct Told {
    answered: u32,
    lost: u32,
    longest: Duration,
}

#[test]
fn a_service_answers_while_every_engine_that_may_run_it_is_restarted() {
    let world = World::new("drain", GROUPS, "rollout: { minReady: 3s }\n");
    eprintln!("made in {:?}", world.apply_well().took);
    work_is_done(&world);
    let before = world.units();
    world.edit("{ name: swarm }", "{ name: swarm, settings: { docker: { addressPool: 172.27.0.0/17 } } }");

    let edges = ["public-1", "public-2"].map(|node| address(&world, node));
    let (over, asking) = ask_on(edges);
    a_batch_goes_back(&world);
    let changed = world.start(&["apply", "--yes", "--retry"]).wait(APPLY);
    assert_eq!(changed.code, 0, "{}", changed.tail());
    over.store(true, Ordering::Relaxed);
    let told = asking.join().expect("it asks to the end");
    eprintln!("changed in {:?}; {told:?}", changed.took);

    let after = world.units();
    for node in world.nodes() {
        let unit = (node.clone(), "castrum-docker.service".to_owned());
        assert_ne!(before[&unit], after[&unit], "the engine of {node} was not restarted");
    }
    for agent in ["agents-1", "agents-2"] {
        let log = world.on(agent, "sudo journalctl -u castrum-agent --no-pager -o cat");
        assert!(log.contains("count=0") && log.contains("workload"), "{agent} was not drained\n{log}");
    }
    let active = world.swarm_members("masters-1", "{{.Hostname}} {{.Availability}}");
    assert!(
        !active.iter().any(|line| !line.starts_with("masters-") && !line.ends_with("Active")),
        "{active:?}"
    );
    // The faster the change, the fewer the questions: what counts is how long nobody answered.
    assert!(told.answered > LEAST && told.longest < GAP, "{told:?}");
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "an apply after it did something");
    world.destroy_well();
}

/// The engine of the public canary does not start with the change; the private one, which got it at the same time, is well with it.
fn a_batch_goes_back(world: &World) {
    let (config, odd) =
        ("/opt/castrum/active/docker/config/daemon.json", "/run/systemd/system/castrum-docker.service.d");
    let refuses = format!("[Service]\\nExecStartPre=grep -q 172.27.0.0/16 {config}\\n");
    world.on("public-1", &format!("sudo mkdir {odd} && printf '{refuses}' | sudo tee {odd}/odd.conf"));
    world.on("public-1", "sudo systemctl daemon-reload");
    let sets = || {
        ["agents-1", "agents-2", "public-1", "public-2"]
            .map(|node| world.inside(node, "readlink /opt/castrum/active"))
    };
    let engine = ("agents-1".to_owned(), "castrum-docker.service".to_owned());
    let (before, started) = (sets(), world.units().remove(&engine));
    let ran = world.apply();
    eprintln!("went back in {:?}", ran.took);
    assert!(ran.code == 23 && ran.stderr.contains("told to go back as well: agents-1"), "{}", ran.tail());
    assert_eq!(sets(), before, "each has the very set of before");
    assert_ne!(world.units().remove(&engine), started);
    world.on("public-1", &format!("sudo rm -r {odd} && sudo systemctl daemon-reload"));
}

fn address(world: &World, node: &str) -> SocketAddr {
    let shown = world.on(node, "hostname -I");
    let first = shown.split_whitespace().next().expect("an address");
    SocketAddr::new(first.parse().expect("an address"), 80)
}

/// Asks until it is over, as somebody behind a balancer: who gets no answer at one way in asks at the other.
fn ask_on(edges: [SocketAddr; 2]) -> (Arc<AtomicBool>, JoinHandle<Told>) {
    let over = Arc::new(AtomicBool::new(false));
    let ends = Arc::clone(&over);
    let asking = std::thread::spawn(move || {
        let (mut told, mut last) = (Told::default(), Instant::now());
        while !ends.load(Ordering::Relaxed) {
            if edges.iter().any(|edge| answers(*edge)) {
                (told.answered, told.longest, last) =
                    (told.answered + 1, told.longest.max(last.elapsed()), Instant::now());
            } else {
                told.lost += 1;
            }
            std::thread::sleep(PAUSE);
        }
        told.longest = told.longest.max(last.elapsed());
        told
    });
    (over, asking)
}

fn answers(edge: SocketAddr) -> bool {
    ask(edge).is_ok_and(|answer| answer.contains(" 200 ") && answer.contains("hello from "))
}

fn ask(edge: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&edge, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: hello.castrum.test\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}
