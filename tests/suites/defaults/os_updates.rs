//! Three `ssh` hosts install a security update and reboot in turn, while visitors request an app at the virtual address.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use castrum_provider::NetworkSpec;
use serde_json::{Value, json};

use crate::kubernetes::apply;
use crate::volumes::disable_monitoring;
use crate::world::{
    ExistingHosts, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until, run_scenarios, scenario, setup, shell,
};

const HOSTS: [usize; 3] = [1, 2, 3];
/// This host has unattended-upgrades turned on.
const SELF_UPDATING: usize = 3;
const VIRTUAL_ADDRESS: &str = "10.20.0.250";
const APP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../blueprints/examples/apps/hello.yaml");

/// Publishes version `$version` of two packages in a mirror on the host's disk. `fix` is in the security suite, and its second
/// version asks for a reboot.
const PUBLISH: &str = r#"set -e
. /etc/os-release
publish() {
    index=/srv/mirror/dists/$2/main/binary-amd64
    mkdir -p $index /tmp/$1/DEBIAN
    printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: test\nDescription: test\n' $1 $version >/tmp/$1/DEBIAN/control
    printf '#!/bin/sh\n[ %s != fix-2 ] || touch /run/reboot-required\n' $1-$version >/tmp/$1/DEBIAN/postinst
    chmod 755 /tmp/$1/DEBIAN /tmp/$1/DEBIAN/postinst
    file=/srv/mirror/$1-$version.deb
    dpkg-deb --build /tmp/$1 $file
    printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n' ${file##*/} $(stat -c %s $file) "$(sha256sum $file)" |
        cat /tmp/$1/DEBIAN/control - >$index/Packages
    printf 'Suite: %s\nCodename: %s\nDate: %s\nComponents: main\nArchitectures: amd64\nSHA256:\n %.64s %s main/binary-amd64/Packages\n' \
        $2 $2 "$(date -Ru)" "$(sha256sum $index/Packages)" $(stat -c %s $index/Packages) >/srv/mirror/dists/$2/Release
}
publish fix $VERSION_CODENAME-security
publish feature $VERSION_CODENAME-updates
printf 'deb [trusted=yes] file:/srv/mirror %s main\n' $VERSION_CODENAME-security $VERSION_CODENAME-updates >/etc/apt/sources.list"#;

const ENABLE_UNATTENDED_UPGRADES: &str = r#"set -e
printf 'APT::Periodic::%s "1";\n' Update-Package-Lists Unattended-Upgrade >/etc/apt/apt.conf.d/20auto-upgrades
systemctl unmask apt-daily-upgrade.timer
systemctl enable --now apt-daily-upgrade.timer"#;

#[test]
fn security_updates_arrive_without_the_cli() {
    let mut world = TestCluster::kubernetes("os-updates", &[("servers", "master", 3)]);
    world.environment.insert("NO_PROXY".to_owned(), "*".to_owned());
    let hosts = create_hosts(&world);

    run_scenarios(
        "os_updates",
        &world,
        &[
            setup("apply", &|world| create_cluster(world, &hosts)),
            scenario("agent's rights", &|_| node_cannot_cordon_another_or_take_a_turn(&hosts)),
            scenario("updates", &|world| nodes_update_and_reboot_in_turn(world, &hosts)),
        ],
    );
}

/// The calling thread then has no route out.
fn create_hosts(world: &TestCluster) -> ExistingHosts {
    disable_monitoring(world);
    world.set("groups.servers.schedulable", json!(true));
    world.set("groups.servers.ingress", json!(true));
    world.set("sites.here.settings.cidr", json!("10.20.0.0/24"));
    world.set("stack.settings.keepalived.address", json!(VIRTUAL_ADDRESS));
    world.fill_caches();
    shell(r#"cd "$1"; rm -rf castrum.lock .castrum"#, &[world.dir()]);
    ExistingHosts::prepare(&world.hosts_dir("image"));

    world.isolate_network();
    let network = NetworkSpec { nodes: 3, cidr: Some("10.20.0.0/24".to_owned()), ..NetworkSpec::default() };
    ExistingHosts::create_in(world.dir(), network)
}

fn create_cluster(world: &TestCluster, hosts: &ExistingHosts) {
    for host in HOSTS {
        hosts.exec(host, &format!("version=1\n{PUBLISH}\ndpkg --install /srv/mirror/*.deb"));
    }
    hosts.exec(SELF_UPDATING, ENABLE_UNATTENDED_UPGRADES);

    let machines = format!("[{}]", hosts.blueprint_entries(HOSTS.into_iter()));
    world.set("sites.here", json!({ "provider": "ssh" }));
    world.remove("groups.servers.count");
    world.set("groups.servers.machines", serde_saphyr::from_str::<Value>(&machines).expect("YAML"));
    world.remove("stack.settings.keepalived");
    world.set("stack.settings.ingress-keepalived.address", json!(VIRTUAL_ADDRESS));
    world.set("stack.settings.os-updates.intervalMinutes", json!(1));
    world.set("maintenance.schedule", json!("* * * * *"));
    apply(world);

    world.kubectl(&["apply", "--validate=false", "--filename", APP]);
    world.kubectl_line("create poddisruptionbudget hello --selector=app=hello --max-unavailable=1");
    world.await_field("deployment/hello", "{.status.readyReplicas}", "2");
    poll_until(SETTLE_TIMEOUT, "the app", request);
}

/// The component has the same rights on every node, so a master stands in for an agent.
fn node_cannot_cordon_another_or_take_a_turn(hosts: &ExistingHosts) {
    let kubectl = "/opt/castrum/active/kubectl/store/bin/kubectl --kubeconfig=/opt/castrum/active/os-updates/config/kubeconfig";
    hosts.exec(1, &format!("{kubectl} get node/servers-1"));

    for command in ["cordon servers-2", "delete configmap/reboots --namespace=castrum-system"] {
        let refusal = hosts.exec_on("rack-1", &format!("{kubectl} {command}")).expect_err(command);
        assert!(refusal.contains("forbidden"), "{refusal}");
    }
}

fn nodes_update_and_reboot_in_turn(world: &TestCluster, hosts: &ExistingHosts) {
    let boot_id = |host: usize| hosts.exec_on(&format!("rack-{host}"), "cat /proc/sys/kernel/random/boot_id");
    let first_boots = HOSTS.map(|host| boot_id(host).expect("a boot ID"));
    let has_rebooted = |host: usize| boot_id(host).is_ok_and(|id| id != first_boots[host - 1]);

    let problems = problems_during(hosts, || {
        for host in HOSTS {
            hosts.exec(host, &format!("version=2\n{PUBLISH}"));
        }
        // As unattended-upgrades would.
        hosts.exec(SELF_UPDATING, "touch /run/reboot-required");
        poll_until(SETTLE_TIMEOUT, "three reboots", || {
            ok_if(HOSTS.into_iter().all(|host| has_rebooted(host) && serves(hosts, host)))
        });
    });
    assert_eq!(problems, Vec::<String>::new());

    let versions = HOSTS.map(|host| hosts.exec(host, "dpkg-query --show feature fix"));
    assert_eq!(versions, ["feature\t1\nfix\t2\n", "feature\t1\nfix\t2\n", "feature\t1\nfix\t1\n"]);
    world.await_kubectl(&["get", "nodes"], |nodes| {
        !nodes.contains("SchedulingDisabled") && !nodes.contains("NotReady")
    });
}

/// The failed requests, and each moment at which several hosts were down.
fn problems_during(hosts: &ExistingHosts, change: impl FnOnce()) -> Vec<String> {
    let (in_progress, ended) = mpsc::channel::<()>();
    let visitor = move || {
        let mut problems = Vec::new();
        while ended.recv_timeout(Duration::from_millis(250)) == Err(RecvTimeoutError::Timeout) {
            problems.extend(request().err());
            let down: Vec<_> = HOSTS.into_iter().filter(|host| !serves(hosts, *host)).collect();
            if down.len() > 1 {
                problems.push(format!("the hosts {down:?} are down together"));
            }
        }
        problems
    };

    thread::scope(|threads| {
        let visitor = threads.spawn(visitor);
        change();
        drop(in_progress);
        visitor.join().expect("the visitor ends")
    })
}

fn serves(hosts: &ExistingHosts, host: usize) -> bool {
    TcpStream::connect_timeout(&SocketAddr::new(hosts.address(host), 80), Duration::from_millis(500)).is_ok()
}

fn request() -> Result<(), String> {
    let mut curl = Command::new("curl");
    curl.args("--silent --show-error --fail --noproxy * --max-time 15".split(' '));
    let output = curl.arg(format!("http://{VIRTUAL_ADDRESS}/")).output().expect("curl starts");
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
