//! Tests that existing hosts are checked before the claim, run Kubernetes behind their firewalls, and are returned as they were.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::Duration;

use serde_json::json;

use super::{printed, workloads};
use crate::world::{
    APPLY_TIMEOUT, ExistingHosts, RunOutput, SMALL, TestCluster, poll_until, run_scenarios, scenario, setup,
    teardown,
};

/// An ordinary host with ufw.
const MASTER: usize = 1;
/// A host with firewalld and [`UNUSUAL_LAYOUT`], which runs the workloads.
const AGENT: usize = 2;
/// An ordinary host with ufw.
const PUBLIC: usize = 3;
const HOSTS: [usize; 3] = [MASTER, AGENT, PUBLIC];

const UNUSUAL_LAYOUT: &str = r"set -e
mkdir -p /srv/kubelet /srv/shared /var/log/pods /var/lib/castrum/lost+found /etc/cni/net.d
mv /opt /srv/opt
ln -s srv/opt /opt
ln -s /srv/kubelet /var/lib/kubelet
mount -t tmpfs tmpfs /var/log/pods
mkdir -p /opt/cni/bin /srv/shared/data
echo kept >/srv/shared/data/file
for plugin in ptp portmap host-local; do install /bin/false /opt/cni/bin/$plugin; done
ip link add vxlan0 type vxlan id 42 dstport 4789
ip address add 100.64.0.5/10 dev vxlan0
ip link set vxlan0 up
ip route add 128.0.0.0/1 dev vxlan0 table 52
sysctl net.ipv4.conf.vxlan0.forwarding=1 net.ipv4.conf.all.accept_redirects=0 net.netfilter.nf_conntrack_tcp_timeout_established=5000
iptables -t nat -A POSTROUTING -o vxlan0 -j MASQUERADE
dnsmasq --no-resolv --bind-interfaces --listen-address=127.0.0.1";

/// Lists the state that `ExistingHosts::inventory` omits. A built-in chain that accepts everything equals no chain.
const RULES_AND_FILES: &str = r"
(iptables-save; ip6tables-save) | grep '^[-:]' | sed 's/ \[[0-9:]*\]$//' | grep -v '^:.* ACCEPT$'
nft list tables | grep -vE ' ip6? (filter|nat|mangle)$'
nft --stateless list table inet firewalld
find /srv -type f -exec sha256sum {} +
find /var/lib/castrum /var/log -path /var/log/journal -prune -o -printf '%p %m\n'";

#[test]
fn existing_hosts_are_checked_and_returned_as_they_were() {
    let world = TestCluster::kubernetes("hosts", SMALL);
    let hosts = ExistingHosts::create(world.dir(), 3);
    let before = OnceCell::new();

    run_scenarios(
        "hosts",
        &world,
        &[
            setup("setup", &|world| prepare(world, &hosts)),
            setup("unsuitable hosts", &|world| unsuitable_hosts_are_refused(world, &hosts)),
            setup("firewalls", &|world| printed_commands_open_the_firewalls(world, &hosts)),
            setup("workloads", &|world| {
                before.get_or_init(|| HOSTS.map(|host| state(&hosts, host)));
                workloads_run(world, &hosts);
            }),
            scenario("backup", &claim_is_saved_and_restored_through_the_firewalls),
            scenario("sysctls", &|_| sysctls_are_restored(&hosts)),
            teardown("destroy", &|world| {
                destroy_restores_the_hosts(world, &hosts, before.get().expect("a setup has run"));
            }),
        ],
    );
}

fn destroy_restores_the_hosts(world: &TestCluster, hosts: &ExistingHosts, before: &[BTreeSet<String>; 3]) {
    world.destroy_ok();

    // The kernel deletes the links of a namespace, and systemd the session of a login, a moment later.
    poll_until(Duration::from_mins(1), "the hosts to be as they were", || {
        let mut differences = Vec::new();
        for (host, before) in HOSTS.into_iter().zip(before) {
            let after = state(hosts, host);
            differences.extend(before.difference(&after).map(|fact| format!("rack-{host} lost {fact}")));
            differences.extend(after.difference(before).map(|fact| format!("rack-{host} gained {fact}")));
        }
        if differences.is_empty() { Ok(()) } else { Err(differences.join("\n")) }
    });
    world.run_ok(&["preflight"]);
}

fn state(hosts: &ExistingHosts, host: usize) -> BTreeSet<String> {
    let mut facts = hosts.inventory(host);
    facts.extend(hosts.exec(host, RULES_AND_FILES).lines().map(str::to_owned));
    facts
}

fn prepare(world: &TestCluster, hosts: &ExistingHosts) {
    world.set(
        "sites.here",
        json!({ "provider": "ssh", "host": { "sysctls": { "net.ipv4.tcp_keepalive_time": 601 } } }),
    );
    for (group, role, _) in SMALL {
        world.set(&format!("groups.{group}"), json!({ "role": role, "machines": [format!("{group}-host")] }));
    }
    world.set("stack.settings.security.namespaces.default.level", json!("privileged"));
    world.set("groups.agents.openPorts", json!(["19100/tcp"]));
    for (host, (group, ..)) in HOSTS.into_iter().zip(SMALL) {
        world.edit(&format!("\"{group}-host\""), &hosts.blueprint_entries(host..=host));
        hosts.exec(host, "sysctl net.ipv4.ip_forward=0");
    }

    for host in [MASTER, PUBLIC] {
        hosts.exec(host, "ufw allow 22/tcp && ufw --force enable");
    }
    // In Debian 13, it conflicts with firewalld.
    hosts.exec(AGENT, "dpkg --remove cloud-init");
    hosts.install_packages(AGENT, &["firewalld", "dnsmasq-base"]);
    hosts.exec(AGENT, "systemctl reload dbus && systemctl start firewalld && firewall-cmd --state");
    // A set like that of fail2ban, from an nft that is newer than the bundled one.
    hosts.exec(AGENT, "nft 'add table inet bans; add set inet bans hosts { type ipv4_addr; }'");
}

#[track_caller]
fn refused_apply(world: &TestCluster, hosts: &ExistingHosts) -> RunOutput {
    let ran = world.apply();
    assert_eq!(ran.code, 11, "{}", ran.tail());
    for host in HOSTS {
        hosts.exec(host, "test ! -e /etc/castrum");
    }
    ran
}

fn unsuitable_hosts_are_refused(world: &TestCluster, hosts: &ExistingHosts) {
    // The host, the commands that cause and undo a problem, and the expected message.
    let problems = [
        (
            PUBLIC,
            "echo 'Defaults requiretty' >/etc/sudoers.d/tty",
            "echo 'Defaults:deploy !requiretty' >>/etc/sudoers.d/tty",
            "`Defaults:USER !requiretty`",
        ),
        (
            AGENT,
            "systemctl stop systemd-resolved && systemd-run --unit=dns --service-type=forking dnsmasq --no-resolv",
            "systemctl stop dns && systemctl start systemd-resolved",
            "port 53 of all addresses",
        ),
        (
            AGENT,
            "ip route add 172.25.3.0/24 dev lo table 52",
            "ip route flush table 52",
            "the route `172.25.3.0/24 dev lo table 52",
        ),
        (
            MASTER,
            "ip route add blackhole 172.16.0.0/12",
            "ip route delete 172.16.0.0/12",
            "kube-apiserver.serviceCidr",
        ),
        (
            MASTER,
            "install -D /etc/hostname /etc/cni/net.d/10-calico.conflist",
            "rm -r /etc/cni",
            "`/etc/cni/net.d` is not empty",
        ),
        (
            MASTER,
            "install -D /etc/hostname /var/lib/kubelet/config.yaml",
            "rm -r /var/lib/kubelet",
            "`/var/lib/kubelet` is not empty",
        ),
        (MASTER, "ip link add cni0 type bridge", "ip link delete cni0", "`cni0` exists"),
        (
            MASTER,
            "iptables -t nat -N KUBE-SERVICES",
            "iptables -t nat -X KUBE-SERVICES",
            "`KUBE-SERVICES` exists",
        ),
    ];
    for (host, cause, ..) in problems {
        hosts.exec(host, cause);
    }

    let ran = refused_apply(world, hosts);
    for (host, _, undo, message) in problems {
        assert!(printed(&ran, message), "the output lacks {message}\n{}", ran.stderr);
        hosts.exec(host, undo);
    }
    hosts.exec(AGENT, UNUSUAL_LAYOUT);
}

fn printed_commands_open_the_firewalls(world: &TestCluster, hosts: &ExistingHosts) {
    let ran = refused_apply(world, hosts);
    let quoted: Vec<_> = ran.stderr.split('`').skip(1).step_by(2).collect();
    for host in HOSTS {
        let address = hosts.address(host).to_string();
        let hint = quoted.windows(2).find(|pair| pair[0] == address && pair[1].starts_with("for "));
        let command = hint.unwrap_or_else(|| panic!("no command for {address}\n{}", ran.stderr))[1];
        hosts.exec(host, &format!("set -e; {command}"));
    }
}

fn workloads_run(world: &TestCluster, hosts: &ExistingHosts) {
    super::apply(world);
    workloads::deploy_app(world);
    workloads::deploy_store(world);

    // The kubelet mounts a `subPath` into its own directory, and a `hostPort` makes the CNI plugins add rules.
    let mut job = workloads::job("guest", workloads::SYSTEM_IMAGE, "busybox httpd -f -p 8080 -h /data");
    let pod = &mut job["spec"]["template"]["spec"];
    pod["volumes"] = json!([{ "name": "shared", "hostPath": { "path": "/srv/shared" } }]);
    pod["containers"][0]["volumeMounts"] =
        json!([{ "name": "shared", "mountPath": "/data", "subPath": "data" }]);
    pod["containers"][0]["ports"] = json!([{ "containerPort": 8080, "hostPort": 8080 }]);
    world.apply_object(&job);
    world.await_field("job/guest", "{.status.ready}", "1");

    workloads::assert_service_answers(world, "client");
    workloads::write_to_volume(world);
    let url = format!("http://{}/", hosts.address(PUBLIC));
    poll_until(APPLY_TIMEOUT, "the app to answer through the ingress", || {
        super::http::curl(world, &[&url]).into_result()
    });

    let is_open = |host, port: u16| {
        TcpStream::connect_timeout(&(hosts.address(host), port).into(), Duration::from_secs(2)).is_ok()
    };
    assert!(!is_open(MASTER, 6443), "the API is open without `admin`");
    assert!(is_open(AGENT, 19100), "the group's `openPorts` are closed");
    assert_eq!(HOSTS.map(|host| is_open(host, 10250)), [false; 3], "a kubelet is open to the outside");
}

/// `destroy` must later remove all that this leaves on the hosts.
fn claim_is_saved_and_restored_through_the_firewalls(world: &TestCluster) {
    world.run_ok(&["backup", "create"]);
    world.kubectl_line("exec store-0 -- busybox rm /data/file");

    world.run_ok(&["backup", "restore", "--claim=default/data-store-0", "--yes"]);
    workloads::assert_volume_has_data(world);
}

fn sysctls_are_restored(hosts: &ExistingHosts) {
    let names = "net.ipv4.ip_forward net.ipv4.tcp_keepalive_time";
    let change = "sysctl net.ipv4.ip_forward=0 net.ipv4.tcp_keepalive_time=77";
    hosts.exec(PUBLIC, change);
    poll_until(Duration::from_secs(30), "the sysctls to be restored", || {
        let values = hosts.exec(PUBLIC, &format!("sysctl --values {names}"));
        if values == "1\n601\n" { Ok(()) } else { Err(values) }
    });

    // The pod network and the check of the host settings restore these too, so repeat the change until the node agent comes first.
    poll_until(Duration::from_mins(2), "the node agent to restore both sysctls", || {
        let log = hosts
            .exec(PUBLIC, "journalctl --unit=castrum-agent --output=cat | sed -n '/restored a sysctl/p'");
        if names.split(' ').all(|name| log.contains(name)) {
            return Ok(());
        }
        hosts.exec(PUBLIC, change);
        Err(log)
    });
}
