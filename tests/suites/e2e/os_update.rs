//! `upgrade --os` and `host.packages` with the real apt, and a repository on each node's own disk.

use std::cell::LazyCell;

use super::watch::await_output;
use super::{DESTROY, PAIR, host_settings};
use crate::kubernetes::printed;
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until, run_scenarios, scenario,
    setup,
};

/// Installs version 1 of a package, and offers version 2, which asks agent nodes to reboot.
pub const OFFER_UPDATE: &str = r#"set -e
mkdir -p /srv/repository /tmp/package/DEBIAN
cd /srv/repository
control=/tmp/package/DEBIAN/control
printf 'Package: probe\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: test\n' >$control
dpkg-deb --build /tmp/package probe.deb
dpkg --install probe.deb
sed -i 's/Version: 1/Version: 2/' $control
printf '#!/bin/sh\nif hostname | grep -q agents; then touch /run/reboot-required; fi\n' >/tmp/package/DEBIAN/postinst
chmod +x /tmp/package/DEBIAN/postinst
dpkg-deb --build /tmp/package probe.deb
printf 'Filename: ./probe.deb\nSize: %s\nSHA256: %.64s\n' $(stat -c %s probe.deb) "$(sha256sum probe.deb)" | cat $control - >Packages
echo 'deb [trusted=yes] file:/srv/repository ./' >/etc/apt/sources.list"#;

#[test]
fn os_updates_and_host_settings_reach_the_nodes() {
    let world = TestCluster::new("os-update", PAIR, "rollout: { minReady: 2s }\n");
    // Only container runtimes get the proxy variables of the host settings.
    world.edit_stack("web/component.yaml", "category: networking", "category: container-runtimes");
    let first_boot = LazyCell::new(|| boot_ids(&world));

    run_scenarios(
        "os_update",
        &world,
        &[
            setup("apply", &|world| {
                world.apply_ok();
                LazyCell::force(&first_boot);
            }),
            scenario("failed update", &failed_update_is_rolled_back),
            scenario("update", &|world| only_the_nodes_that_need_it_reboot(world, &first_boot)),
            scenario("pending reboot", &pending_reboot_is_reported_and_done).needs(&["update"]),
            scenario("window", &window_updates_only_the_nodes_that_need_it).needs(&["update"]),
            scenario("failed window", &failed_update_ends_the_window).needs(&["window"]),
            scenario("host settings", &host_settings::settings_are_applied),
            scenario("host drift", &host_settings::drift_is_repaired).needs(&["host settings"]),
            scenario("changed host settings", &host_settings::sysctl_is_changed).needs(&["host settings"]),
            scenario("removed host settings", &host_settings::settings_are_undone)
                .needs(&["changed host settings"]),
            scenario("packages", &package_is_installed_after_another_program_releases_the_lock),
            scenario("unknown package", &unknown_package_is_reported_and_nothing_is_uninstalled)
                .needs(&["packages"]),
            DESTROY,
        ],
    );
}

fn boot_ids(world: &TestCluster) -> [String; 2] {
    ["masters-1", "agents-1"].map(|node| world.exec(node, "cat /proc/sys/kernel/random/boot_id"))
}

fn failed_update_is_rolled_back(world: &TestCluster) {
    // The image has Debian's sources, which these nodes cannot reach.
    assert!(world.exec("masters-1", "cat /etc/apt/sources.list").contains(" trixie-security main"));
    world.exec("masters-1", "echo 'Acquire::Retries 0;' >/etc/apt/apt.conf.d/test");
    let failed = world.start(&["upgrade", "--os", "--yes"]).wait(APPLY_TIMEOUT);
    assert!(failed.code != 0 && failed.tail().contains("Failed to fetch"), "{}", failed.tail());
    world.run_ok(&["rollback", "--os", "--yes"]);
    world.assert_converged();
}

fn only_the_nodes_that_need_it_reboot(world: &TestCluster, first: &[String; 2]) {
    for node in world.nodes() {
        world.exec(node, OFFER_UPDATE);
    }
    world.run_ok(&["upgrade", "--os", "--yes"]);
    for node in world.nodes() {
        assert_eq!(world.exec(node, "dpkg-query --show probe").trim(), "probe\t2");
    }
    let second = boot_ids(world);
    assert!(second[0] == first[0] && second[1] != first[1], "{first:?} {second:?}");
}

fn pending_reboot_is_reported_and_done(world: &TestCluster) {
    let before = boot_ids(world);
    world.exec("masters-1", "touch /run/reboot-required");
    poll_until(SETTLE_TIMEOUT, "the pending reboot", || {
        let status = world.run_ok(&["status"]).stdout;
        let warning = "masters-1: a reboot is pending for installed OS updates; run `castrum upgrade --os`";
        if status.contains(&format!("warning: {warning}")) { Ok(()) } else { Err(status) }
    });
    world.run_ok(&["upgrade", "--os", "--yes"]);
    let after = boot_ids(world);
    assert!(after[0] != before[0] && after[1] == before[1], "{before:?} {after:?}");
    assert!(!world.run_ok(&["status"]).stdout.contains("reboot"));
    world.assert_converged();
}

/// Runs `watch` with a window that opens every minute, until it has printed `expected` and then `await_more` has returned.
fn watch_in_window(world: &TestCluster, expected: &str, await_more: &dyn Fn(&RunningProcess)) {
    let section = "watch: { osUpdates: { schedule: '* * * * *', duration: 1m } }\nrollout:";
    world.edit("rollout:", section);
    world.apply_ok();

    let watch = world.start(&["watch", "--interval", "1s"]);
    await_output(&watch, expected);
    await_more(&watch);
    watch.interrupt();
    assert_eq!(watch.wait(SETTLE_TIMEOUT).code, 0);

    world.edit(section, "rollout:");
    world.apply_ok();
}

fn probe_version(world: &TestCluster, node: &str) -> String {
    world.exec(node, "dpkg-query --show --showformat='${Version}' probe")
}

/// Changes when the node reboots, or a component restarts.
fn component_starts(world: &TestCluster, node: &str) -> String {
    world.exec(node, "systemctl show --property=InvocationID 'castrum-*.service'")
}

fn window_updates_only_the_nodes_that_need_it(world: &TestCluster) {
    let before = boot_ids(world);
    let agent_starts = component_starts(world, "agents-1");
    world.exec("masters-1", &OFFER_UPDATE.replace("grep -q agents", "true"));
    let mark_checks =
        r#"echo 'APT::Update::Pre-Invoke { "touch /run/checked"; };' >/etc/apt/apt.conf.d/mark"#;
    world.exec("agents-1", mark_checks);

    watch_in_window(world, "updated the OS of masters-1", &|_| {
        poll_until(SETTLE_TIMEOUT, "the agent's turn", || {
            ok_if(world.exec("agents-1", "ls /run").contains("checked"))
        });
    });
    assert_eq!(probe_version(world, "masters-1"), "2");
    assert_ne!(boot_ids(world)[0], before[0], "the only master did not reboot");
    assert_eq!(component_starts(world, "agents-1"), agent_starts);
    world.assert_converged();
}

fn failed_update_ends_the_window(world: &TestCluster) {
    world.exec("agents-1", OFFER_UPDATE);
    world.exec("masters-1", &format!("{OFFER_UPDATE}\necho damaged >probe.deb"));

    watch_in_window(world, "alert os-update-failed firing", &|_| {});
    assert_eq!(probe_version(world, "agents-1"), "1");
    world.assert_converged();

    // In the next window, the node that has failed comes last.
    watch_in_window(world, "updated the OS of agents-1", &|watch| {
        poll_until(APPLY_TIMEOUT, "the master's turn", || {
            let output = watch.output(0).stderr;
            ok_if(output.rfind("os-update-failed firing") > output.find("updated the OS"))
        });
    });
    assert_eq!(probe_version(world, "agents-1"), "2");
}

fn package_is_installed_after_another_program_releases_the_lock(world: &TestCluster) {
    for node in world.nodes() {
        world.exec(node, &format!("{OFFER_UPDATE}\ndpkg --purge probe"));
    }
    // Like unattended-upgrades, this holds dpkg's lock. It ends once apt says that it waits.
    let holder = r#"systemd-run --unit=lock-holder python3 -c 'import fcntl, os
lock = open("/var/lib/dpkg/lock-frontend", "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
os.system("until journalctl -t castrum-host | grep -q Waiting.for.cache.lock; do sleep 1; done")'"#;
    world.exec("masters-1", holder);

    world.edit("provider: local", "provider: local, host: { packages: [probe] }");
    world.apply_ok();
    world.exec("masters-1", "journalctl -t castrum-host | grep 'Waiting for cache lock'");
    assert_probe_is_installed(world);
}

fn unknown_package_is_reported_and_nothing_is_uninstalled(world: &TestCluster) {
    // As a regular expression, this name would match `probe`.
    world.edit("packages: [probe]", "packages: [pro.e]");
    let failed = world.apply();
    assert!(failed.code != 0 && printed(&failed, "Unable to locate package pro.e"), "{}", failed.tail());

    world.edit(", host: { packages: [pro.e] }", "");
    world.apply_ok();
    assert_probe_is_installed(world);
}

fn assert_probe_is_installed(world: &TestCluster) {
    for node in world.nodes() {
        world.exec(node, "dpkg --status probe | grep 'install ok installed'");
    }
}
