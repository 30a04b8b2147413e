//! `upgrade --os` and `host.packages` with the real apt, and a repository on each node's own disk.

use std::cell::LazyCell;

use super::{DESTROY, PAIR, host_settings};
use crate::kubernetes::printed;
use crate::world::{APPLY_TIMEOUT, SETTLE_TIMEOUT, TestCluster, poll_until, run_scenarios, scenario, setup};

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
