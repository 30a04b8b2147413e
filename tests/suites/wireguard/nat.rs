//! Three masters in the cloud, and agents in two sites behind NAT. The link of `office` has an MTU of 1400 and drops ICMP.

use std::time::Duration;

use castrum_tests::cloud::Cloud;
use castrum_tests::print_uncaptured;
use serde_json::json;

use super::internet::{Capture, NatSite};
use super::traffic::{CANARY, all_pods_reach_each_other, server_on, start_servers, time_to_recover};
use super::webhook::Webhook;
use super::{add_demo, set_backend};
use crate::clouds_boot::harness::{ADMIN_ADDRESS, BootedCloud};
use crate::kubernetes::http::curl;
use crate::kubernetes::{apply, await_log_line};
use crate::volumes::assert_keeps_acknowledged_rows;
use crate::world::{
    APPLY_TIMEOUT, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until, run_scenarios, scenario, setup, teardown,
};

const GCP_MTU: u16 = 1460;
/// The goal for the return of traffic after a fault.
const RECOVERY: Duration = Duration::from_secs(30);
const WG: &str = "/opt/castrum/active/wireguard/store/usr/bin/wg";
const NETFILTER: &str = "/opt/castrum/active/netfilter/store/usr/sbin";

struct Sites {
    cloud: BootedCloud,
    home: NatSite,
    office: NatSite,
}

#[test]
fn agents_behind_nat_join_masters_in_the_cloud() {
    let cloud = BootedCloud::start(Cloud::Gcp);
    add_demo(&cloud.world);
    set_backend(&cloud.world, "wireguard");
    cloud.fill_cache();

    let home = NatSite::create(&cloud.world, "home", 1, 2);
    let office = NatSite::create(&cloud.world, "office", 2, 1);
    office.narrow_link(1400);
    let sites = &Sites { cloud, home, office };

    run_scenarios(
        "nat",
        &sites.cloud.world,
        &[
            setup("install", &|world| install(world, sites)),
            scenario("pods", &|world| pods_talk_in_secret_and_directly_within_a_site(world, sites)),
            scenario("services", &|world| platform_works_across_sites(world, sites)),
            scenario("webhook", &webhook_behind_nat_judges_an_object),
            scenario("compromised agent", &|world| {
                agent_cannot_forge_or_use_a_master_as_gateway(world, sites);
            }),
            scenario("forged ICMP", &|world| pod_reports_errors_only_about_its_own_packets(world, sites)),
            scenario("foreign rule", &|world| routing_rule_of_another_program_is_named(world, sites)),
            scenario("policy", &network_policy_sees_the_true_source),
            scenario("volume", &volume_moves_between_sites_and_is_backed_up),
            scenario("new outer address", &|world| traffic_returns_after_the_nat_forgets(world, sites)),
            scenario("failover", &|world| another_master_forwards_after_a_power_cut(world, sites)),
            scenario("blocked", &|world| blocked_udp_is_named_and_avoided(world, sites)),
            scenario("mtu", &|world| low_mtu_is_named(world, sites)),
            scenario("round trip", &|world| distant_master_is_named(world, sites)),
            scenario("crashes", &|world| masters_reconnect_after_their_tunnels_crash(world, sites)),
            scenario("saved peers", &|world| tunnel_starts_without_the_masters_list(world, sites)),
            scenario("rotation", &|world| rotation_replaces_every_key(world, sites)),
            scenario("removal", &|world| removed_node_is_cut_off(world, sites)),
            scenario("second apply", &TestCluster::assert_converged),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn install(world: &TestCluster, sites: &Sites) {
    world.set("sites.home", json!({ "provider": "ssh" }));
    world.set("sites.office", json!({ "provider": "ssh" }));
    let masters = json!({ "role": "master", "site": "cloud", "count": 3, "ingress": true });
    let groups =
        json!({ "masters": masters, "home": sites.home.group(&[1, 2]), "office": sites.office.group(&[1]) });
    world.set("groups", groups);

    let installed = world.run_ok(&["apply", "--yes"]);
    print_uncaptured(format!("{}{}", installed.stderr, installed.stdout));
    start_servers(world);
}

fn pods_talk_in_secret_and_directly_within_a_site(world: &TestCluster, sites: &Sites) {
    let capture = Capture::start(world);
    all_pods_reach_each_other(world);
    let (has_canary, private) =
        capture.finish(CANARY, "net 192.168.0.0/16 or net 172.24.0.0/13 or net 10.78.0.0/16");
    assert!(!has_canary && private.is_empty(), "canary: {has_canary}\n{private}");

    let target = server_on(world, "home-2");
    let cut = || drop(sites.home.on_router("nft add rule router faults oifname uplink drop"));
    let elapsed = time_to_recover(&target, |line| sites.home.hosts.exec_in_network(1, line), cut);
    sites.home.on_router("nft flush chain router faults");
    assert!(elapsed < RECOVERY);
}

fn platform_works_across_sites(world: &TestCluster, sites: &Sites) {
    let office = server_on(world, "office-1");
    world.await_kubectl(&["logs", &office.pod], |log| log.contains("serving"));
    await_log_line(world, &["--node", "office-1"], "serving");
    world.await_kubectl(&["top", "node", "office-1"], |table| table.contains('%'));

    let proxy = format!("/api/v1/namespaces/default/pods/{}:8080/proxy/large", office.pod);
    world.await_kubectl(&["get", "--raw", &proxy], |text| text.matches(CANARY).count() == 20_000);

    poll_until(SETTLE_TIMEOUT, "the app", || {
        curl(world, &["--max-time", "5", &format!("http://{}/", sites.cloud.balancer(80))]).into_result()
    });
}

fn webhook_behind_nat_judges_an_object(world: &TestCluster) {
    let server = server_on(world, "office-1");
    let _webhook = Webhook::start(world, &server);
    poll_until(SETTLE_TIMEOUT, "the webhook's verdict", || {
        match world.try_kubectl(&["create", "--dry-run=server", "configmap", "judged"]) {
            Err(message) if message.contains("judged in a pod") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    world.kubectl_line("delete validatingwebhookconfiguration/judge service/judge");
}

/// Root on `home-1` stops Castrum's controller, and sends what it likes to the first master.
fn agent_cannot_forge_or_use_a_master_as_gateway(world: &TestCluster, sites: &Sites) {
    let hosts = &sites.home.hosts;
    let master = sites.cloud.instance("masters-1").address.expect("an address");
    let key = &public_keys(sites)[0];
    let [own, other] = [1, 2].map(|number| hosts.address(number));
    let outside = ADMIN_ADDRESS;

    // The master's own counters judge. The chain runs after all of Castrum's.
    let counters = format!(
        "nft 'table ip judge {{
             chain input {{ type filter hook input priority -500; udp dport 9 ip saddr {own} counter; udp dport 9 ip saddr {other} counter; }}
             chain early {{ type filter hook prerouting priority -500; udp dport 9 ip daddr {outside} counter; }}
             chain late {{ type filter hook postrouting priority 500; udp dport 9 ip daddr {outside} counter; }}
         }}'"
    );
    let on_master = |script: &str| {
        sites.cloud.exec("masters-1", &format!("PATH=$PATH:{NETFILTER}; {script}")).expect(script)
    };
    on_master(&counters);

    let signal =
        |name| hosts.exec(1, &format!("systemctl kill --kill-whom=main --signal={name} castrum-wireguard"));
    signal("STOP");
    hosts.exec(
        1,
        &format!(
            "PATH=$PATH:{NETFILTER}; {WG} set castrum-wg peer {key} allowed-ips {master}/32,{outside}/32
             ip route add {outside} dev castrum-wg src {own} table 99; ip rule add priority 1 ipproto udp dport 9 lookup 99
             bash -c 'echo >/dev/udp/{master}/9; echo >/dev/udp/{outside}/9'
             nft 'table ip forge {{ chain out {{ type filter hook postrouting priority 500; udp dport 9 ip saddr set {other}; }}; }}'
             bash -c 'echo >/dev/udp/{master}/9'
             nft delete table ip forge; ip rule delete priority 1; ip route flush table 99"
        ),
    );
    signal("CONT");
    all_pods_reach_each_other(world);

    let counts = on_master(
        "nft list table ip judge | grep -o 'packets [0-9]*' | cut -d' ' -f2; nft delete table ip judge",
    );
    assert_eq!(
        counts, "1\n0\n1\n0\n",
        "own source, forged source, arrived for the outside, and forwarded there"
    );
}

fn pod_reports_errors_only_about_its_own_packets(world: &TestCluster, sites: &Sites) {
    let hosts = &sites.home.hosts;
    let pod = server_on(world, "home-1");
    let on_other = |line: &str| hosts.exec_in_network(2, line).expect(line);
    // The node also gets errors about its other traffic. The forged ones have the MTU 68, and the true one quotes the port 9.
    on_other(
        "nft 'table ip judge { chain early {
             type filter hook prerouting priority -500
             icmp type destination-unreachable icmp mtu 68 counter
             icmp type destination-unreachable @th,240,16 9 counter
         }; }'",
    );

    let addresses = [1, 2].map(|number| hosts.address(number).to_string());
    assert!(pod.python("forge.py").args(addresses).status().expect("Python starts").success());
    // The pod answers this one with a true error.
    on_other(&format!("bash -c 'echo >/dev/udp/{}/9'", pod.address));
    all_pods_reach_each_other(world);

    assert_eq!(
        on_other("nft list table ip judge | grep -o 'packets [0-9]*'; nft delete table ip judge"),
        "packets 0\npackets 1\n",
        "forged errors, and true ones"
    );
}

/// `wg-quick` adds this rule for a tunnel that takes all traffic.
fn routing_rule_of_another_program_is_named(world: &TestCluster, sites: &Sites) {
    let change =
        |verb: &str| sites.home.hosts.exec(1, &format!("ip rule {verb} table main suppress_prefixlength 0"));
    change("add");
    await_status(world, "another program's routing rule keeps the packets for");
    change("delete");
    await_healthy(world);
}

fn network_policy_sees_the_true_source(world: &TestCluster) {
    let [target, allowed, other] = ["office-1", "home-1", "home-2"].map(|node| server_on(world, node));
    world.kubectl_line(&format!("label pod {} role=server", target.pod));
    world.kubectl_line(&format!("label pod {} role=client", allowed.pod));
    world.apply_object(&json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "name": "only-the-client" },
        "spec": {
            "podSelector": { "matchLabels": { "role": "server" } },
            "ingress": [{ "from": [{ "podSelector": { "matchLabels": { "role": "client" } } }] }],
        },
    }));

    poll_until(SETTLE_TIMEOUT, "the policy", || ok_if(other.download(world, &[&target]).is_err()));
    assert_eq!(allowed.download(world, &[&target]), Ok(()));
    world.kubectl_line("delete networkpolicy only-the-client");
}

fn volume_moves_between_sites_and_is_backed_up(world: &TestCluster) {
    let node = world.kubectl_line("get pod db-0 --output=jsonpath={.spec.nodeName}");
    let targets: &[_] = if node == "office-1" { &["home-1"] } else { &["office-1", "home-1"] };
    assert_keeps_acknowledged_rows(world, || {
        std::thread::sleep(Duration::from_secs(10));
        for target in targets {
            world.run_ok(&["volume", "move", "default/data-db-0", "--to", target, "--yes"]);
        }
    });

    world.run_ok(&["backup", "create"]);
    world.run_ok(&["backup", "verify"]);
}

/// Asserts that the traffic from `home` to `office`, which a master forwards, returns in time after `fault`.
fn assert_recovers(world: &TestCluster, sites: &Sites, label: &str, fault: impl FnOnce()) {
    let target = server_on(world, "office-1");
    let elapsed = time_to_recover(&target, |line| sites.home.hosts.exec_in_network(1, line), fault);
    print_uncaptured(format!("traffic returned {:.1} s after {label}", elapsed.as_secs_f64()));
    assert!(elapsed < RECOVERY);
}

fn traffic_returns_after_the_nat_forgets(world: &TestCluster, sites: &Sites) {
    assert_recovers(world, sites, "the NAT forgot its state", || sites.office.set_outer_address(2));
    assert_recovers(world, sites, "the outer address changed", || sites.office.set_outer_address(3));
    await_healthy(world);
}

fn another_master_forwards_after_a_power_cut(world: &TestCluster, sites: &Sites) {
    let hosts = &sites.cloud.hosts;
    assert_recovers(world, sites, "the forwarding master lost power", || hosts.cut_power_of("masters-1"));
    let status = await_status(world, "masters-1 is down: it neither answers through WireGuard");
    assert!(!status.contains("is blocked"), "{status}");

    sites.cloud.in_cloud_network(|| hosts.relaunch("masters-1", GCP_MTU));
    await_healthy(world);
    all_pods_reach_each_other(world);
}

/// Only `office` loses the first master, so `home` must learn from that master that it cannot forward.
fn blocked_udp_is_named_and_avoided(world: &TestCluster, sites: &Sites) {
    let master = sites.cloud.instance("masters-1").public_address.expect("a public address");
    let block = format!("nft add rule router faults ip daddr {master} udp dport 51820 drop");
    assert_recovers(world, sites, "UDP to the forwarding master was blocked", || {
        sites.office.on_router(&block);
    });

    await_status(
        world,
        &format!("UDP to masters-1 is blocked, although that node runs; allow 51820/udp to {master}"),
    );
    sites.office.on_router("nft flush chain router faults");
    await_healthy(world);
}

fn low_mtu_is_named(world: &TestCluster, sites: &Sites) {
    await_status(world, "WireGuard limits its packets to 1388 bytes");

    sites.office.on_router("nft add rule router faults meta l4proto udp meta length gt 1200 drop");
    let status = await_status(world, "is too low");
    sites.office.on_router("nft flush chain router faults");
    assert!(!status.contains("is blocked"), "{status}");
    await_healthy(world);
}

fn distant_master_is_named(world: &TestCluster, sites: &Sites) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/wireguard/delay.py");
    let address = sites.cloud.instance("masters-3").address.expect("an address");
    let on_master = |line: &str| sites.cloud.hosts.exec_in_network_of("masters-3", line).expect(line);

    on_master(&format!("timeout 240 python3 {script} {address} 0.15 >/dev/null 2>&1 &"));
    await_status(world, "a round trip to masters-3 takes 150 ms, which is too long for etcd");
    on_master("ip link delete delay");
    await_healthy(world);
}

/// While a tunnel is down, its node answers the packets of the others with ICMP errors.
fn masters_reconnect_after_their_tunnels_crash(world: &TestCluster, sites: &Sites) {
    for master in ["masters-1", "masters-2", "masters-3"] {
        sites.cloud.exec(master, "systemctl kill --signal=KILL castrum-wireguard").expect("the unit runs");
        all_pods_reach_each_other(world);
    }
    await_healthy(world);
}

fn tunnel_starts_without_the_masters_list(world: &TestCluster, sites: &Sites) {
    let target = server_on(world, "home-1");
    sites.office.on_router("nft add rule router faults tcp dport '{ 6457, 7443 }' drop");
    let reboot = || {
        sites.office.inside(|hosts| {
            hosts.cut_power(1);
            hosts.power_on(1);
            poll_until(SETTLE_TIMEOUT, "the host's address", || {
                hosts.exec_in_network(1, "ip route replace default via 192.168.2.1")
            });
        });
    };
    time_to_recover(&target, |line| sites.office.hosts.exec_in_network(1, line), reboot);

    sites.office.on_router("nft flush chain router faults");
    await_healthy(world);
}

/// The public keys of the first master and of all its peers.
fn public_keys(sites: &Sites) -> Vec<String> {
    let listing = sites
        .cloud
        .exec("masters-1", &format!("{WG} show castrum-wg public-key; {WG} show castrum-wg peers"));
    listing.expect("the device exists").lines().map(str::to_owned).collect()
}

fn rotation_replaces_every_key(world: &TestCluster, sites: &Sites) {
    let before = public_keys(sites);
    world.run_ok(&["keys", "rotate", "--yes"]);

    let after = public_keys(sites);
    assert!(after.len() == 6 && after.iter().all(|key| !before.contains(key)), "{before:?} {after:?}");
    all_pods_reach_each_other(world);
}

/// The host refuses the operator, so it is not wiped, and keeps its key, its list and its routes.
fn removed_node_is_cut_off(world: &TestCluster, sites: &Sites) {
    let targets = ["masters-1", "home-1", "office-1"].map(|node| server_on(world, node));
    let reaches = |index: usize| {
        let download =
            format!("curl --noproxy '*' -fsS --max-time 3 http://{}:8080/small", targets[index].address);
        sites.home.hosts.exec_in_network(2, &download).is_ok()
    };
    assert_eq!([0, 1, 2].map(reaches), [true; 3]);

    sites.home.hosts.exec(2, "systemctl mask --now ssh.service ssh.socket");
    world.set("groups.home", sites.home.group(&[1]));
    // This command goes on trying to wipe the host.
    let removing = world.start(&["apply", "--yes"]);
    poll_until(APPLY_TIMEOUT, "the refusal", || {
        ok_if(removing.output(0).stderr.contains("castrum state forget home-2"))
    });
    poll_until(SETTLE_TIMEOUT, "the cut", || ok_if([0, 1, 2].map(reaches) == [false; 3]));
    removing.interrupt();
    removing.wait(APPLY_TIMEOUT);

    sites.home.hosts.exec(2, "systemctl is-active castrum-wireguard");
    assert_eq!(public_keys(sites).len(), 5);
    // It has not been sent the list without itself.
    sites.home.hosts.exec(2, "grep -q home-2 /var/lib/castrum/wireguard/peers.json");
    world.run_ok(&["state", "forget", "home-2", "--yes"]);
    apply(world);
}

fn await_status(world: &TestCluster, text: &str) -> String {
    let status = poll_until(Duration::from_mins(3), text, || {
        let ran = world.start(&["status"]).wait(APPLY_TIMEOUT);
        let printed = ran.stdout + &ran.stderr;
        if printed.contains(text) { Ok(printed) } else { Err(printed) }
    });
    print_uncaptured(status.clone());
    status
}

fn await_healthy(world: &TestCluster) {
    world.run_ok(&["wait-for", "healthy", "--timeout=5m"]);
}
