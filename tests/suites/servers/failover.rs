//! Cuts the power of each of three servers, while visitors request the app at the virtual address.

use std::thread;
use std::time::{Duration, Instant};

use castrum_tests::print_uncaptured;

use super::https::serial_number;
use super::internet::{Internet, VIRTUAL_ADDRESS};
use super::visit;
use crate::world::{SETTLE_TIMEOUT, TestCluster, ok_if, poll_until};

const LONGEST_INTERRUPTION: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// They take longer than the 50 s after which Kubernetes removes the endpoints of a dead node.
const REQUESTS: usize = 240;

struct Request {
    /// Since the first request.
    started: Duration,
    took: Duration,
    result: Result<String, String>,
}

pub fn any_server_may_lose_power(world: &TestCluster, internet: &Internet) {
    let visits = visit(internet);
    let mut interruptions = Vec::new();
    let mut has_renewed = false;

    for server in 1..=3 {
        let node = format!("servers-{server}");
        world.await_kubectl(
            &["get", "endpoints/web", "--output=jsonpath={.subsets[*].addresses[*].nodeName}"],
            |nodes| nodes.contains(&node),
        );
        let lease =
            "get lease/https-orders --namespace=castrum-system --output=jsonpath={.spec.holderIdentity}";
        let orders_certificates = world.kubectl_line(lease).contains(&node);
        let has_address = internet.hosts.exec(server, "ip address").contains(VIRTUAL_ADDRESS);

        // These leave the ingress with idle connections to every pod.
        assert_eq!(interruption(&send_requests(internet, 12)), Duration::ZERO);
        internet.hosts.cut_power(server);
        let requests = send_requests(internet, REQUESTS);

        interruptions.push(interruption(&requests));
        print_uncaptured(format!("{node} (had the address: {has_address}): {}", summary(&requests)));

        if orders_certificates && !has_renewed {
            await_renewal(internet);
            has_renewed = true;
        }

        internet.hosts.power_on(server);
        world.run_ok(&["wait-for", "healthy"]);
    }

    assert!(has_renewed, "no server lost power while it had the Lease");
    assert!(visit(internet) > visits, "the database lost rows");
    assert!(interruptions.iter().all(|time| *time <= LONGEST_INTERRUPTION), "{interruptions:?}");
}

/// The first server and one other then both take the address.
pub fn blocked_vrrp_is_reported(world: &TestCluster, internet: &Internet) {
    let block = "nft -f - <<RULES
        table ip no-vrrp {
            chain input { type filter hook input priority 0; ip protocol 112 drop; }
            chain output { type filter hook output priority 0; ip protocol 112 drop; }
        }\nRULES";
    let await_warning = |is_expected: bool| {
        poll_until(Duration::from_mins(3), "`status` to count the holders", || {
            let status = world.start(&["status"]).wait(SETTLE_TIMEOUT).tail();
            if status.contains("also holds the virtual address") == is_expected {
                Ok(())
            } else {
                Err(status)
            }
        });
    };

    internet.hosts.exec(1, block);
    await_warning(true);
    internet.hosts.exec(1, "nft delete table ip no-vrrp");
    await_warning(false);
}

/// No request waits for an earlier one.
fn send_requests(internet: &Internet, count: usize) -> Vec<Request> {
    let first = Instant::now();
    let request = || {
        let start = Instant::now();
        let result = internet.curl("https://shop.example.org/");
        Request { started: start - first, took: start.elapsed(), result }
    };

    thread::scope(|threads| {
        let mut running = Vec::new();
        for _ in 0..count {
            running.push(threads.spawn(request));
            thread::sleep(REQUEST_INTERVAL);
        }
        running.into_iter().map(|thread| thread.join().expect("a result")).collect()
    })
}

/// The time from which every new request succeeded.
fn interruption(requests: &[Request]) -> Duration {
    let last_failure = requests.iter().rfind(|request| request.result.is_err());
    last_failure.map_or(Duration::ZERO, |request| request.started + REQUEST_INTERVAL)
}

fn summary(requests: &[Request]) -> String {
    let errors: Vec<_> = requests.iter().filter_map(|request| request.result.as_ref().err()).collect();
    let slow: Vec<_> = requests.iter().filter(|request| request.took > Duration::from_secs(1)).collect();
    format!(
        "{} of {} requests failed, until {:.1?}; {} took over 1 s, until {:.1?}; last error: {:?}",
        errors.len(),
        requests.len(),
        interruption(requests),
        slow.len(),
        slow.last().map_or(Duration::ZERO, |request| request.started),
        errors.last(),
    )
}

fn await_renewal(internet: &Internet) {
    let current = || serial_number(internet).expect("the certificate is valid");
    let old = current();
    poll_until(SETTLE_TIMEOUT, "a renewed certificate", || ok_if(current() != old));
}
