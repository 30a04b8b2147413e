//! The masters get certificates from Pebble, and curl judges them.

use std::time::Duration;

use serde_json::json;

use super::internet::{self, Internet, NEIGHBOUR};
use super::visit;
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

const ORDER_TIMEOUT: Duration = Duration::from_mins(2);

pub fn app_has_a_trusted_certificate(world: &TestCluster, internet: &Internet) {
    poll_until(ORDER_TIMEOUT, "a certificate", || internet.curl("https://shop.example.org/"));
    assert_eq!([visit(internet), visit(internet)], [1, 2]);

    for (family, client) in [("--ipv4", internet::ADDRESS), ("--ipv6", internet::IPV6_ADDRESS)] {
        assert_eq!(internet.curl(&format!("{family} https://shop.example.org/peer")).as_deref(), Ok(client));
    }

    let target =
        internet.curl("--output /dev/null --write-out %{redirect_url} http://shop.example.org/cart?id=1");
    assert_eq!(target.as_deref(), Ok("https://shop.example.org/cart?id=1"));
    world.assert_converged();
}

pub fn wrong_dns_is_reported(world: &TestCluster, internet: &Internet) {
    internet.set_records("www.example.org", &internet.addresses(NEIGHBOUR));
    world.set("software.web.values.extraHosts", json!(["www.example.org"]));
    world.apply_ok();

    poll_until(ORDER_TIMEOUT, "`status` to give the CA's reason", || {
        let status = world.start(&["status"]).wait(SETTLE_TIMEOUT);
        let has_reason = status.stderr.contains("www.example.org") && status.stderr.contains("refused");
        let is_unhealthy = status.code == 25 && status.stdout.contains("cause: release web: Ingress/web");
        if has_reason && is_unhealthy { Ok(()) } else { Err(status.tail()) }
    });
    let without_certificate = internet.curl(
        "--output /dev/null --write-out %{redirect_url} --connect-to ::vps.example.org: http://www.example.org/",
    );
    assert_eq!(without_certificate.as_deref(), Ok("https://www.example.org/"));

    internet.set_records("www.example.org", &internet.addresses(1));
    poll_until(SETTLE_TIMEOUT, "a certificate", || internet.curl("https://www.example.org/"));

    world.remove("software.web.values.extraHosts");
    world.apply_ok();
}

pub fn missing_secret_is_reported(world: &TestCluster) {
    world.set("software.web.values.tlsSecret", json!("absent"));
    let applied = world.apply();
    let status = world.start(&["status"]).wait(SETTLE_TIMEOUT);

    world.remove("software.web.values.tlsSecret");
    world.apply_ok();

    assert_eq!(applied.code, 25, "{}", applied.tail());
    assert!(status.stdout.contains("not healthy"), "{}", status.tail());
    assert!(status.stdout.contains("TLS Secret absent"), "{}", status.tail());
}

/// Another namespace's wildcard covers a name, before the blueprint adds it to the app.
pub fn blueprint_gets_a_taken_host(world: &TestCluster, internet: &Internet) {
    let [server, _] = internet.addresses(1);
    world.kubectl_line("create namespace tenant");
    world.kubectl_line("--namespace=tenant create ingress all --rule=*.example.org/*=none:80");
    let owners = ["get", "configmap/ingress-hosts", "--namespace=castrum-system", "--output=yaml"];
    world.await_kubectl(&owners, |record| record.contains("tenant"));

    internet.set_records("blog.example.org", &[server]);
    world.set("software.web.values.extraHosts", json!(["blog.example.org"]));
    world.apply_ok();
    poll_until(ORDER_TIMEOUT, "the app to get the host", || internet.curl("https://blog.example.org/"));

    world.kubectl_line("--namespace=tenant delete ingress/all");
    world.remove("software.web.values.extraHosts");
    world.apply_ok();
}

/// The serial number of the app's certificate, which must be valid.
pub fn serial_number(internet: &Internet) -> Result<String, String> {
    let chain = internet.curl("--write-out %{certs} https://shop.example.org/")?;
    let serial = chain.lines().find(|line| line.starts_with("Serial Number:"));
    Ok(serial.expect(&chain).to_owned())
}
