//! Tests a cluster on existing hosts: it comes up, a second `apply` changes nothing, and `destroy` restores
//! the hosts.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use castrum_model::network::AGENT_PORT;

use crate::world::{ExistingHosts, SMALL, TestCluster, poll_until};

const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
/// The address that the hosts with forwarded SSH ports share.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(127, 0, 22, 1);

#[test]
fn destroy_returns_existing_hosts_to_their_state_before_apply() {
    let (world, hosts) = TestCluster::on_existing_hosts("existing", SMALL);
    let machines = 1..=world.nodes().len();
    let before: Vec<_> = machines.clone().map(|number| stable_inventory(&hosts, number)).collect();

    world.edit("stack:", "timeouts: { boot: 10m, ready: 8m, heartbeat: 2m }\nstack:");
    let created = world.apply_ok();
    println!("healthy after {:?}", created.took);
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    assert!(hosts.exec(1, "cat /etc/castrum/owner").contains(world.id().as_str()));

    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");

    let status = world.start(&["status", "-o", "json"]).wait(COMMAND_TIMEOUT);
    assert_eq!(status.code, 0, "{}", status.tail());
    let output: serde_json::Value = serde_json::from_str(&status.stdout).expect("JSON");
    for node in nodes {
        assert!(status.stdout.contains(node), "{output:#}");
    }

    for number in machines.clone() {
        hosts.save_iptables_binary(number);
        assert!(
            hosts.firewall_rules(number).iter().any(|rule| rule.contains("docker0")),
            "no Docker firewall rules were found"
        );
    }
    assert_removed_host_is_released(&world, &hosts);
    world.destroy_ok();
    for (number, before) in machines.zip(before) {
        let after = stable_inventory(&hosts, number);
        let rules = hosts.firewall_rules(number);
        assert!(
            rules.iter().all(|rule| !rule.starts_with("-A") && !rule.contains("DROP")),
            "rack-{number}: {rules:#?}"
        );
        let differences: Vec<_> = before
            .difference(&after)
            .map(|fact| format!("- {fact}"))
            .chain(after.difference(&before).map(|fact| format!("+ {fact}")))
            .collect();
        assert!(differences.is_empty(), "rack-{number} was not restored: {differences:#?}");
    }
}

#[test]
fn hosts_with_forwarded_ports_fish_and_noisy_logins_are_installed_and_backed_up() {
    let groups = [("masters", "master", 1), ("agents", "agent", 1)];
    let (world, hosts) = TestCluster::on_existing_hosts("forwarded", &groups);
    world.edit("stack:", "timeouts: { boot: 10m, ready: 8m, heartbeat: 2m }\nstack:");
    hosts.install_fish(1);
    hosts.exec(1, "mkdir -p /etc/fish && echo 'printf Welcome' >/etc/fish/config.fish");
    hosts.exec(1, "usermod --shell /usr/bin/fish deploy");
    hosts.exec(2, "echo 'echo Welcome; printf Welcome >&2' >/home/deploy/.bashrc");
    for number in [1, 2] {
        let address = hosts.address(number);
        let port = forward(0, address, 22);
        let forwarded = format!("address: {GATEWAY}, port: {port}, privateAddress: {address},");
        world.edit(&format!("address: {address},"), &forwarded);
    }
    world.apply_ok();

    // The gateway has refused the node agent's port so far. Now the wrong node answers there.
    forward(AGENT_PORT, hosts.address(2), AGENT_PORT);
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
    for args in [&["backup"][..], &["backup", "verify"]] {
        let ran = world.start(args).wait(COMMAND_TIMEOUT);
        assert_eq!(ran.code, 0, "{args:?}\n{}", ran.tail());
    }
    for node in world.nodes() {
        assert_eq!(world.ssh(node, "word=quiet; echo $word"), "quiet\n");
    }
    world.destroy_ok();
}

/// Forwards `port` of [`GATEWAY`] (0 for a free one) to a host until the test process ends. Returns the port.
fn forward(port: u16, host: IpAddr, host_port: u16) -> u16 {
    let listener = TcpListener::bind((GATEWAY, port)).expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect((host, host_port)) else { continue };
            let clone = |stream: &TcpStream| stream.try_clone().expect("a socket");
            for (mut from, mut to) in [(clone(&client), clone(&server)), (server, client)] {
                std::thread::spawn(move || {
                    let _ = to.set_nodelay(true);
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    port
}

/// Removes the private agent's host from the blueprint. Castrum must uninstall itself from that host only.
fn assert_removed_host_is_released(world: &TestCluster, hosts: &ExistingHosts) {
    let declared = std::fs::read_to_string(world.blueprint()).expect("a blueprint");
    let fewer: String =
        declared.split_inclusive('\n').filter(|line| !line.starts_with("  agents:")).collect();
    assert_ne!(fewer, declared);
    std::fs::write(world.blueprint(), fewer).expect("the file is written");
    world.apply_ok();
    let owners = [1, 2, 3].map(|number| hosts.exec(number, "cat /etc/castrum/owner 2>/dev/null || true"));
    assert_eq!(owners.map(|owner| owner.is_empty()), [false, true, false]);
}

/// Takes inventories until two in a row match, because on-demand services need a moment to exit.
fn stable_inventory(hosts: &ExistingHosts, number: usize) -> BTreeSet<String> {
    let mut last = hosts.inventory(number);
    poll_until(Duration::from_mins(2), "the host's inventory to stabilize", || {
        std::thread::sleep(Duration::from_secs(1));
        let now = hosts.inventory(number);
        let changed = format!("{:?}", now.symmetric_difference(&last).collect::<Vec<_>>());
        let same = now == last;
        last = now;
        if same { Ok(()) } else { Err(changed) }
    });
    last
}
