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

#[test]
fn host_settings_are_applied_changed_and_undone() {
    let world = TestCluster::new("host", &[("masters", "master", 1)], "");
    // Only container runtimes get the proxy variables.
    world.edit_stack("web/component.yaml", "category: networking", "category: container-runtimes");
    let keepalive = || world.ssh(NODE, "cat /proc/sys/net/ipv4/tcp_keepalive_time").trim().to_owned();
    let environment = || world.ssh(NODE, "sudo systemctl show --property Environment castrum-web");
    let is_trusted = || {
        let line = "$(sed -n 3p /var/lib/castrum/pki/ca.crt)";
        let command = format!("sudo sh -c 'grep -qF -e \"{line}\" /etc/ssl/certs/ca-certificates.crt'");
        world.try_ssh(NODE, &command).code == 0
    };
    world.apply_ok();
    // The cluster's own CA serves as a certificate that the system does not trust yet.
    let certificate = world.ssh(NODE, "sudo cat /var/lib/castrum/pki/ca.crt");
    std::fs::write(world.dir().join("site-ca.pem"), certificate).expect("the file is written");
    world.edit(PLAIN, WITH_SETTINGS);
    world.apply_ok();
    assert!(is_trusted());
    assert_eq!(world.ssh(NODE, "cat /etc/site/motd").trim(), "`id` {{node.name}}");
    assert_eq!(keepalive(), "601");
    assert!(environment().contains("HTTPS_PROXY=http://127.0.0.1:3128"));

    world.ssh(NODE, "sudo sh -c 'echo x >/etc/site/motd; echo 77 >/proc/sys/net/ipv4/tcp_keepalive_time'");
    poll_until(Duration::from_secs(90), "the node repairs the drift", || {
        let log = world.ssh(NODE, "sudo journalctl -t castrum-host");
        ok_if(log.contains("/etc/site/motd differs") && keepalive() == "601")
    });
    assert_eq!(world.ssh(NODE, "cat /etc/site/motd").trim(), "`id` {{node.name}}");

    world.edit("time: 601", "time: 602");
    world.apply_ok();
    assert_eq!(keepalive(), "602");

    world.edit(&WITH_SETTINGS.replace("601", "602"), PLAIN);
    world.apply_ok();
    world.ssh(NODE, "test ! -e /etc/site/motd");
    assert!(!["77", "601", "602"].contains(&keepalive().as_str()));
    assert!(!environment().contains("PROXY") && !is_trusted());
    world.destroy_ok();
}
