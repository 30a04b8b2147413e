//! The sites around the emulated cloud. The test's own network namespace is the internet, and routes between them.
//!
//! ```text
//! cloud, with one-to-one NAT ──┐                ┌── NAT with random ports ── `home`
//! rented servers ──────────────┴── internet ────┴── NAT with random ports ── `office`, behind a narrow link
//! ```

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use castrum_provider::NetworkSpec;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::clouds_boot::harness::{ADMIN_ADDRESS, run_in};
use crate::world::{ExistingHosts, TestCluster, shell};

pub const RENTED_RANGE: &str = "203.0.113.0/24";

/// Servers with public addresses, and no private network.
pub fn rented_servers(world: &TestCluster, count: u32) -> ExistingHosts {
    create_hosts(world, "rented", RENTED_RANGE, count)
}

fn create_hosts(world: &TestCluster, site: &str, range: &str, count: u32) -> ExistingHosts {
    let network = NetworkSpec { nodes: count, cidr: Some(range.to_owned()), ..NetworkSpec::default() };
    let hosts = ExistingHosts::create_in(&world.hosts_dir(site), network);
    for number in 1..=count as usize {
        hosts.add_default_route(number);
    }
    hosts
}

/// A private network whose router has the outer addresses `100.65.N.2` and `100.65.N.3`.
///
/// The operator reaches the hosts through forwarded SSH ports, on a link of their own.
pub struct NatSite {
    pub hosts: ExistingHosts,
    name: &'static str,
    number: u8,
    /// Holds the router's namespace until its input closes.
    router: Child,
    namespace: File,
}

impl NatSite {
    pub fn create(world: &TestCluster, name: &'static str, number: u8, count: u32) -> Self {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut router = command.spawn().expect("`unshare` starts");
        router.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("the namespace exists");
        let namespace = File::open(format!("/proc/{}/ns/net", router.id())).expect("the namespace");

        let pid = router.id();
        shell(
            &format!(
                "ip link add {name} type veth peer name uplink netns {pid}
                 ip link add {name}-ssh type veth peer name operator netns {pid}
                 ip address add 100.65.{number}.1/24 dev {name}; ip link set {name} up
                 ip address add 100.66.{number}.1/24 dev {name}-ssh; ip link set {name}-ssh up
                 ip route add 100.66.{number}.2 dev {name}-ssh src {ADMIN_ADDRESS}"
            ),
            &[],
        );

        let hosts =
            run_in(&namespace, || create_hosts(world, name, &format!("192.168.{number}.0/24"), count));
        let site = Self { hosts, name, number, router, namespace };
        site.on_router(&format!(
            "ip link set lo up; ip link set uplink up; ip link set operator up
             ip address add 100.65.{number}.2/24 dev uplink; ip address add 100.65.{number}.3/24 dev uplink
             ip address add 100.66.{number}.2/24 dev operator
             ip route add default via 100.65.{number}.1; ip route add {ADMIN_ADDRESS} via 100.66.{number}.1
             sysctl -q net.ipv4.ip_forward=1
             nft 'table ip router {{
                 chain inbound {{ type nat hook prerouting priority dstnat; }}
                 chain outbound {{ type nat hook postrouting priority srcnat; }}
                 chain forward {{ type filter hook forward priority filter; iifname uplink ct state new drop; }}
                 chain faults {{ type filter hook forward priority filter; }}
                 chain output {{ type filter hook output priority filter; }}
             }}'"
        ));
        site.set_outer_address(2);

        for host in 1..=count as usize {
            let target = site.hosts.address(host);
            site.on_router(&format!(
                "nft add rule router inbound iifname operator tcp dport 220{host} dnat to {target}:22"
            ));
        }
        site
    }

    pub fn on_router(&self, script: &str) -> String {
        run_in(&self.namespace, || shell(script, &[]))
    }

    /// Runs `work` in the router's namespace, which has the hosts' bridge.
    pub fn inside(&self, work: impl FnOnce(&ExistingHosts) + Send) {
        run_in(&self.namespace, || work(&self.hosts));
    }

    /// Translates to `100.65.N.host`, with random ports, and forgets all translations so far.
    pub fn set_outer_address(&self, host: u8) {
        let address = format!("100.65.{}.{host}", self.number);
        self.on_router(&format!(
            "nft 'flush chain router outbound; add rule router outbound oifname uplink snat to {address} fully-random'
             conntrack --flush 2>/dev/null"
        ));
    }

    /// Lowers the MTU of the link to the internet. Neither end reports a packet that is too large.
    pub fn narrow_link(&self, mtu: u32) {
        let name = self.name;
        self.on_router(&format!(
            "ip link set uplink mtu {mtu}
             nft 'flush chain router output; add rule router output ip protocol icmp drop'"
        ));
        shell(
            &format!(
                "ip link set {name} mtu {mtu}
                 nft 'table ip {name} {{ chain output {{ type filter hook output priority filter; ip protocol icmp drop; }}; }}'"
            ),
            &[],
        );
    }

    /// A group of agents with these hosts, for a JSON blueprint.
    pub fn group(&self, hosts: &[usize]) -> Value {
        let machines = hosts.iter().map(|&number| {
            let mut machine = self.hosts.group("agent", self.name, number)["machines"][0].clone();
            machine["privateAddress"] = machine["address"].take();
            machine["address"] = json!(format!("100.66.{}.2", self.number));
            machine["port"] = json!(2200 + number);
            machine
        });
        json!({ "role": "agent", "site": self.name, "machines": machines.collect::<Value>() })
    }
}

impl Drop for NatSite {
    fn drop(&mut self) {
        // `wait` closes the input first.
        drop(self.router.wait());
    }
}

/// Records all packets on the internet with tcpdump.
pub struct Capture {
    tcpdump: Child,
    file: PathBuf,
}

impl Capture {
    pub fn start(world: &TestCluster) -> Self {
        let file = world.dir().join("internet.pcap");
        let mut command = Command::new("tcpdump");
        command.args([
            "--interface=any",
            "--immediate-mode",
            "--relinquish-privileges=root",
            "-B",
            "65536",
            "-w",
        ]);
        let mut tcpdump = command.arg(&file).stderr(Stdio::piped()).spawn().expect("tcpdump starts");

        let mut lines =
            BufReader::new(tcpdump.stderr.as_mut().expect("a pipe")).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains("listening on")), "tcpdump has ended");
        Self { tcpdump, file }
    }

    /// Ends the capture. Returns whether it has `text`, and the first packets that match the pcap `filter`.
    pub fn finish(mut self, text: &str, filter: &str) -> (bool, String) {
        kill_process(Pid::from_child(&self.tcpdump), Signal::INT).expect("tcpdump runs");
        assert!(self.tcpdump.wait().expect("tcpdump ends").success());

        let count = shell(&format!(r#"grep -acF '{text}' "$1" || true"#), &[&self.file]);
        let packets = shell(&format!(r#"tcpdump -nr "$1" -c 20 '{filter}' 2>/dev/null"#), &[&self.file]);
        (count.trim() != "0", packets)
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        // It has usually ended already.
        drop(self.tcpdump.kill());
        drop(self.tcpdump.wait());
    }
}
