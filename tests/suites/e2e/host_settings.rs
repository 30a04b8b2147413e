//! Tests that host settings are applied, repaired, changed and undone on a real node.

use std::time::Duration;

use crate::world::{TestCluster, ok_if, poll_until};

const NODE: &str = "masters-1";
const PLAIN: &str = "provider: local }";
const WITH_SETTINGS: &str = r#"provider: local, host: {
      proxy: { https: "http://127.0.0.1:3128" },
      caCertificates: [site-ca.pem],
      sysctls: { net.ipv4.tcp_keepalive_time: 601 },
      files: [{ path: /etc/site/motd, content: "`id` {{node.name}}\n" }] } }"#;

pub(super) fn settings_are_applied(world: &TestCluster) {
    // The cluster's own CA serves as a certificate that the system does not trust yet.
    let certificate = world.ssh(NODE, "sudo cat /var/lib/castrum/pki/ca.crt");
    std::fs::write(world.dir().join("site-ca.pem"), certificate).expect("the file is written");
    world.edit(PLAIN, WITH_SETTINGS);
    world.apply_ok();
    assert!(is_trusted(world));
    assert_eq!(world.ssh(NODE, "cat /etc/site/motd").trim(), "`id` {{node.name}}");
    assert_eq!(keepalive(world), "601");
    assert!(environment(world).contains("HTTPS_PROXY=http://127.0.0.1:3128"));
}

pub(super) fn drift_is_repaired(world: &TestCluster) {
    world.ssh(NODE, "sudo sh -c 'echo x >/etc/site/motd; echo 77 >/proc/sys/net/ipv4/tcp_keepalive_time'");
    poll_until(Duration::from_secs(90), "the node repairs the drift", || {
        let log = world.ssh(NODE, "sudo journalctl -t castrum-host");
        ok_if(log.contains("/etc/site/motd differs") && keepalive(world) == "601")
    });
    assert_eq!(world.ssh(NODE, "cat /etc/site/motd").trim(), "`id` {{node.name}}");
}

pub(super) fn sysctl_is_changed(world: &TestCluster) {
    world.edit("time: 601", "time: 602");
    world.apply_ok();
    assert_eq!(keepalive(world), "602");
}

pub(super) fn settings_are_undone(world: &TestCluster) {
    world.edit(&WITH_SETTINGS.replace("601", "602"), PLAIN);
    world.apply_ok();
    world.ssh(NODE, "test ! -e /etc/site/motd");
    assert!(!["77", "601", "602"].contains(&keepalive(world).as_str()));
    assert!(!environment(world).contains("PROXY") && !is_trusted(world));
}

fn keepalive(world: &TestCluster) -> String {
    world.ssh(NODE, "cat /proc/sys/net/ipv4/tcp_keepalive_time").trim().to_owned()
}

fn environment(world: &TestCluster) -> String {
    world.ssh(NODE, "sudo systemctl show --property Environment castrum-web")
}

fn is_trusted(world: &TestCluster) -> bool {
    let line = "$(sed -n 3p /var/lib/castrum/pki/ca.crt)";
    let command = format!("sudo sh -c 'grep -qF -e \"{line}\" /etc/ssl/certs/ca-certificates.crt'");
    world.try_ssh(NODE, &command).code == 0
}
