//! Counts a cluster's resources on the host without asking the provider, to detect duplicates.

use std::fs;

use super::TestCluster;
use super::process::shell;

/// Counts of the host resources that make up a cluster's nodes.
#[derive(Debug, PartialEq, Eq)]
pub struct HostResourceCounts {
    /// Machine state directories.
    pub machines: usize,
    /// Bridges and veth links.
    pub links: usize,
    /// Cgroups of nodes.
    pub cgroups: usize,
    /// Processes that are PID 1 of a node.
    pub inits: usize,
    /// Distinct network namespaces of the nodes' init processes.
    pub networks: usize,
}

/// The expected counts for a cluster of `nodes` nodes.
pub fn expected_host_resources(nodes: usize) -> HostResourceCounts {
    HostResourceCounts { machines: nodes, links: nodes + 1, cgroups: nodes, inits: nodes, networks: nodes }
}

impl TestCluster {
    /// Counts this cluster's resources on the host.
    pub fn host_resources(&self) -> HostResourceCounts {
        let id = self.id();
        let count_dirs = |path: String| {
            let entries = fs::read_dir(path).into_iter().flatten().flatten();
            entries.filter(|entry| entry.path().is_dir()).count()
        };
        let inits = init_pids(id.as_str());
        let mut networks: Vec<_> =
            inits.iter().filter_map(|pid| fs::read_link(format!("/proc/{pid}/ns/net")).ok()).collect();
        networks.sort();
        networks.dedup();
        HostResourceCounts {
            machines: count_dirs(format!("/var/lib/castrum/local/{id}/here/machine")),
            links: links(id.as_str()).len(),
            cgroups: count_dirs(cgroup_dir(id.as_str())),
            inits: inits.len(),
            networks: networks.len(),
        }
    }

    /// Asserts that no host resource is duplicated or missing.
    pub fn assert_no_duplicates(&self) {
        let links = links(self.id().as_str());
        assert_eq!(self.host_resources(), expected_host_resources(self.nodes().len()), "{links:#?}");
    }
}

/// The links that carry the cluster's label, each with its label.
fn links(id: &str) -> Vec<String> {
    // `/sys/class/net` does not follow a thread into another network namespace.
    shell("ip -oneline link", &[]).lines().filter(|link| link.contains(id)).map(str::to_owned).collect()
}

fn cgroup_dir(id: &str) -> String {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mount = mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let mount_point = fields.next()?;
        (fields.next()? == "cgroup2").then(|| mount_point.to_owned())
    });
    format!("{}/castrum/{id}/here", mount.unwrap_or_else(|| "/sys/fs/cgroup".to_owned()))
}

fn init_pids(id: &str) -> Vec<u32> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let status = read("status");
        let namespace_pids = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
        let numbers: Vec<_> = namespace_pids.split_ascii_whitespace().collect();
        // Keep live processes with exactly two PIDs. A third PID means a container inside a node.
        let is_alive = !status.lines().any(|line| line.starts_with("State:\tZ"));
        is_alive && numbers.len() == 2 && numbers[1] == "1" && read("cgroup").contains(id)
    })
    .collect()
}
