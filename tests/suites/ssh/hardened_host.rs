//! Runs a cluster on one host that was set up by the hardening guides for a new server, and later gains a floating address.

use std::net::{IpAddr, Ipv4Addr};

use super::moved_host::{list_by_name, point_name_at};
use crate::world::{
    APPLY_TIMEOUT, ExistingHosts, RunOutput, TestCluster, poll_until, run_scenarios, scenario, setup,
    teardown,
};

const HARDEN: &str = r"set -e
printf '%s\n' 'AllowTcpForwarding no' 'MaxSessions 2' 'MaxAuthTries 2' 'ClientAliveInterval 5' 'ClientAliveCountMax 2' \
    'PermitRootLogin no' 'Banner /etc/issue.net' 'LogLevel VERBOSE' >/etc/ssh/sshd_config.d/hardening.conf
systemctl restart ssh
echo 'Defaults use_pty, umask=0077' >/etc/sudoers.d/hardening
sed -i '1i umask 077' /etc/bash.bashrc
mount -t tmpfs -o noexec,nosuid,nodev tmpfs /tmp
printf '[sshd]\nenabled = true\nmode = aggressive\nmaxretry = 3\n' >/etc/fail2ban/jail.local
systemctl restart fail2ban
ufw limit ssh
ufw allow from 172.16.0.0/12
ufw default allow routed
ufw --force enable";

#[test]
fn each_command_logs_in_once_to_a_hardened_host() {
    let (mut world, hosts) = TestCluster::on_existing_hosts("hardened", &[("servers", "master", 1)]);
    world.use_kubernetes();
    world.edit("role: master,", "role: master, schedulable: true,");
    list_by_name(&mut world, hosts.address(1));
    hosts.install_packages(1, &["ufw", "fail2ban", "nftables", "python3-systemd"]);
    hosts.exec(1, HARDEN);

    run_scenarios(
        "hardened_host",
        &world,
        &[
            setup("apply", &|world| drop(run_with_one_login(world, &hosts, "apply --yes"))),
            scenario("commands", &|world| commands_follow_each_other_without_a_pause(world, &hosts)),
            scenario("floating address", &|world| floating_address_changes_nothing(world, &hosts)),
            scenario("watch", &|world| watch_logs_in_again_only_after_it_lost_its_connection(world, &hosts)),
            teardown("destroy", &|world| destroy_leaves_no_failed_login(world, &hosts)),
        ],
    );
}

fn logins(hosts: &ExistingHosts) -> usize {
    let log = hosts.exec(1, "journalctl --sync; journalctl --identifier=sshd-session --output=cat");
    log.matches("Accepted publickey").count()
}

#[track_caller]
fn run_with_one_login(world: &TestCluster, hosts: &ExistingHosts, command: &str) -> RunOutput {
    let before = logins(hosts);
    let ran = world.start(&command.split(' ').collect::<Vec<_>>()).wait(APPLY_TIMEOUT);

    assert_eq!(ran.code, 0, "{command}\n{}", ran.tail());
    assert_eq!(logins(hosts), before + 1, "{command}");
    assert!(!ran.stderr.contains("AllowTcpForwarding"), "{command}\n{}", ran.stderr);
    ran
}

fn commands_follow_each_other_without_a_pause(world: &TestCluster, hosts: &ExistingHosts) {
    for command in ["apply --yes", "status", "backup create", "backup verify"] {
        run_with_one_login(world, hosts, command);
    }
    assert!(run_with_one_login(world, hosts, "kubectl get nodes").stdout.contains("servers-1"));

    // More than `ufw limit` allows in a row.
    for _ in 0..6 {
        run_with_one_login(world, hosts, "node logs servers-1 agent");
    }
}

fn floating_address_changes_nothing(world: &TestCluster, hosts: &ExistingHosts) {
    let IpAddr::V4(own) = hosts.address(1) else { panic!("hosts have IPv4 addresses") };
    let floating = Ipv4Addr::from_bits(own.to_bits() + 100);
    hosts.exec(1, &format!("ip address add {floating}/24 dev eth0"));
    point_name_at(world, floating.into());

    let status = run_with_one_login(world, hosts, "status");
    assert!(![status.stdout, status.stderr].concat().contains("compromised"));
    world.assert_converged();

    world.edit("address: worker,", &format!("address: {floating},"));
    world.apply_ok();
    world.assert_converged();
    world.await_field("node/servers-1", "{.status.addresses[0].address}", &own.to_string());

    hosts.exec(1, &format!("ip address delete {floating}/24 dev eth0"));
    world.edit(&format!("address: {floating},"), &format!("address: {own},"));
    world.apply_ok();
    world.assert_converged();
}

fn watch_logs_in_again_only_after_it_lost_its_connection(world: &TestCluster, hosts: &ExistingHosts) {
    let read_number = |command| hosts.exec(1, command).trim().parse::<usize>().expect("a number");
    let scripts = || read_number("journalctl --identifier=sudo --output=cat | grep -c COMMAND=");
    let await_passes = || {
        let before = scripts();
        poll_until(APPLY_TIMEOUT, "several passes", || {
            if scripts() > before + 20 { Ok(()) } else { Err(String::new()) }
        });
    };
    let before = logins(hosts);

    let watch = world.start(&["watch", "--interval", "1s"]);
    await_passes();
    assert_eq!(logins(hosts), before + 1);

    hosts.exec(1, "kill -KILL $(pgrep --uid deploy --exact sshd-session)");
    await_passes();
    assert_eq!(logins(hosts), before + 2);
    watch.kill();
}

fn destroy_leaves_no_failed_login(world: &TestCluster, hosts: &ExistingHosts) {
    run_with_one_login(world, hosts, "destroy --yes");
    let jail = hosts.exec(1, "fail2ban-client status sshd");
    assert!(jail.contains("Total failed:\t0\n"), "{jail}");
}
