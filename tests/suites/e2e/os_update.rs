//! `upgrade --os` with the real apt, and a repository on each node's own disk.

use crate::world::{APPLY_TIMEOUT, SETTLE_TIMEOUT, TestCluster, poll_until};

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
fn updates_are_installed_and_only_the_nodes_that_need_it_reboot() {
    let groups = [("masters", "master", 1), ("agents", "agent", 1)];
    let world = TestCluster::new("os-update", &groups, "rollout: { minReady: 2s }\n");
    world.apply_ok();
    let boot_ids =
        || ["masters-1", "agents-1"].map(|node| world.exec(node, "cat /proc/sys/kernel/random/boot_id"));
    let first = boot_ids();

    // The image has Debian's sources, which these nodes cannot reach.
    assert!(world.exec("masters-1", "cat /etc/apt/sources.list").contains(" trixie-security main"));
    world.exec("masters-1", "echo 'Acquire::Retries 0;' >/etc/apt/apt.conf.d/test");
    let failed = world.start(&["upgrade", "--os", "--yes"]).wait(APPLY_TIMEOUT);
    assert!(failed.code != 0 && failed.tail().contains("Failed to fetch"), "{}", failed.tail());
    world.run_ok(&["rollback", "--os", "--yes"]);
    world.assert_converged();

    for node in world.nodes() {
        world.exec(node, OFFER_UPDATE);
    }
    world.run_ok(&["upgrade", "--os", "--yes"]);
    for node in world.nodes() {
        assert_eq!(world.exec(node, "dpkg-query --show probe").trim(), "probe\t2");
    }
    let second = boot_ids();
    assert!(second[0] == first[0] && second[1] != first[1], "{first:?} {second:?}");

    world.exec("masters-1", "touch /run/reboot-required");
    poll_until(SETTLE_TIMEOUT, "the pending reboot", || {
        let status = world.run_ok(&["status"]).stdout;
        if status.contains("OS updates (on masters-1)") { Ok(()) } else { Err(status) }
    });
    world.run_ok(&["upgrade", "--os", "--yes"]);
    let third = boot_ids();
    assert!(third[0] != second[0] && third[1] == second[1], "{second:?} {third:?}");
    assert!(!world.run_ok(&["status"]).stdout.contains("reboot"));
    world.assert_converged();
    world.destroy_ok();
}
