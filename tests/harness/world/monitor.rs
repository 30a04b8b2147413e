//! An external monitor that continuously probes a cluster and writes to its etcd, to measure availability.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{TestCluster, ok_if, poll_until};

const SCRIPT: &str = include_str!("monitor.py");
const TIMEOUT: Duration = Duration::from_mins(2);

/// A process that probes the masters and public agent nodes ten times per second, until finished or dropped.
pub struct AvailabilityMonitor {
    child: Child,
    output_path: PathBuf,
    nodes: BTreeSet<String>,
}

/// Availability statistics for a range of samples.
#[derive(Debug, Default)]
pub struct AvailabilityStats {
    /// The number of samples.
    pub samples: usize,
    /// Histogram from the number of responding etcd members to the number of samples.
    pub masters: BTreeMap<usize, usize>,
    /// Histogram from the number of serving public agents to the number of samples.
    pub public: BTreeMap<usize, usize>,
    /// The nodes that did not respond in at least one sample.
    pub unavailable: BTreeSet<String>,
    /// The longest time without a successful etcd write.
    pub longest_write_gap: Duration,
}

impl AvailabilityMonitor {
    /// Starts probing and waits until all respond. A node later removed or readdressed counts as unavailable.
    pub fn start(world: &TestCluster) -> Self {
        let dir = world.dir().join("monitor");
        fs::create_dir_all(&dir).expect("a directory");
        let trust = world.trust();
        let identity = trust.identity().expect("a certificate");
        fs::write(dir.join("ca.pem"), trust.ca_pem()).expect("the file is written");
        fs::write(dir.join("certificate.pem"), &identity.certificate.pem).expect("the file is written");
        fs::write(dir.join("key.pem"), identity.private_key_pem().as_bytes()).expect("the file is written");
        let machines = world.machines();
        let addresses = |group: &str| -> BTreeMap<&String, String> {
            let all = machines.iter().filter(|(name, _)| name.starts_with(group));
            all.map(|(name, (address, _))| (name, address.to_string())).collect()
        };
        let masters = addresses("masters-");
        let public = addresses("public-");
        let nodes = masters.keys().chain(public.keys()).map(|name| (*name).clone()).collect();
        let json = |group: &BTreeMap<&String, String>| serde_json::to_string(group).expect("JSON");
        let output_path = dir.join("samples");
        let child = Command::new("python3")
            .args(["-c", SCRIPT])
            .arg(&dir)
            .args([json(&masters), json(&public)])
            .stdin(Stdio::piped())
            .stdout(File::create(&output_path).expect("a file"))
            .spawn()
            .expect("`python3` starts");
        let monitor = Self { child, output_path, nodes };
        poll_until(TIMEOUT, "all nodes to respond to the monitor", || {
            let unavailable = monitor.lines(0).last().map(|line| monitor.unavailable(line));
            unavailable.map_or_else(
                || ok_if(false),
                |unavailable| if unavailable.is_empty() { Ok(()) } else { Err(format!("{unavailable:?}")) },
            )
        });
        monitor
    }

    /// The number of samples so far.
    pub fn samples(&self) -> usize {
        self.lines(0).len()
    }

    /// Statistics for the samples after the first `samples`.
    pub fn since(&self, samples: usize) -> AvailabilityStats {
        let mut stats = AvailabilityStats::default();
        for line in self.lines(samples) {
            stats.samples += 1;
            *stats.masters.entry(names(&line, 0).len()).or_default() += 1;
            *stats.public.entry(names(&line, 1).len()).or_default() += 1;
            stats.unavailable.extend(self.unavailable(&line));
            stats.longest_write_gap = stats.longest_write_gap.max(Duration::from_millis(number(&line, 3)));
        }
        stats
    }

    /// Stops the monitor. Returns the number of acknowledged writes, and how many of them each master has.
    pub fn finish(mut self) -> (u64, BTreeMap<String, u64>) {
        self.child.stdin.take().expect("a pipe").write_all(b"\n").expect("the monitor reads its stdin");
        poll_until(TIMEOUT, "the monitor to print its final counts and exit", || {
            ok_if(self.child.try_wait().expect("the child process can be waited for").is_some())
        });
        let text = fs::read_to_string(&self.output_path).expect("the monitor's output");
        let last = text.lines().last().and_then(|line| line.strip_prefix("end ")).expect("a last line");
        let (written, found) = last.split_once(' ').expect("two words");
        (written.parse().expect("a number"), serde_json::from_str(found).expect("a count of each master"))
    }

    fn lines(&self, from: usize) -> Vec<String> {
        let text = fs::read_to_string(&self.output_path).unwrap_or_default();
        let complete_lines = text.rfind('\n').map_or("", |end| &text[..end]);
        complete_lines.lines().skip(from).map(str::to_owned).collect()
    }

    fn unavailable(&self, line: &str) -> BTreeSet<String> {
        let available: BTreeSet<&str> = names(line, 0).into_iter().chain(names(line, 1)).collect();
        self.nodes.iter().filter(|node| !available.contains(node.as_str())).cloned().collect()
    }
}

impl Drop for AvailabilityMonitor {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl AvailabilityStats {
    /// The smallest number of responding etcd members in any sample.
    pub fn min_masters(&self) -> usize {
        self.masters.keys().next().copied().unwrap_or_default()
    }

    /// The smallest number of serving public agents in any sample.
    pub fn min_public(&self) -> usize {
        self.public.keys().next().copied().unwrap_or_default()
    }
}

impl fmt::Display for AvailabilityStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, masters, public, unavailable, longest_write_gap } = self;
        write!(
            f,
            "{samples} samples; responding etcd members: {masters:?}, serving public agents: {public:?}, "
        )?;
        write!(f, "unavailable at least once: {unavailable:?}, longest write gap: {longest_write_gap:?}")
    }
}

fn names(line: &str, column: usize) -> Vec<&str> {
    let names = line.split(' ').nth(column).unwrap_or_default().split(',');
    names.filter(|name| !name.is_empty() && *name != "-").collect()
}

fn number(line: &str, column: usize) -> u64 {
    line.split(' ').nth(column).and_then(|text| text.parse().ok()).unwrap_or_default()
}
