//! Simulator settings that model public clouds.

use std::collections::BTreeMap;

use castrum_provider_sim::{CallClass, ComponentBehavior, Latencies, Range, RateLimit, Settings};

/// The limits of the EC2 API for one account in one region.
///
/// Source: "Request throttling for the Amazon EC2 API",
/// <https://docs.aws.amazon.com/ec2/latest/devguide/ec2-api-throttling.html>. Each action has its own token
/// bucket. Capacity and refill per second are 100 and 20 for filtered or paginated reads, 50 and 5 for
/// mutations, 5 and 2 for `RunInstances`, and 100 and 5 for `TerminateInstances`. `RunInstances` also takes
/// one token per machine from a bucket of 1,000 and 2, which is the looser limit when each call creates one
/// machine.
pub fn ec2() -> BTreeMap<CallClass, RateLimit> {
    let limit = |capacity, refill_per_second| RateLimit { capacity, refill_per_second };
    BTreeMap::from([
        (CallClass::Observe, limit(100, 20.0)),
        (CallClass::Network, limit(50, 5.0)),
        (CallClass::Machine, limit(5, 2.0)),
        (CallClass::Remove, limit(100, 5.0)),
    ])
}

/// Only EC2's per-machine token bucket, which is the binding limit when each call creates many machines.
pub fn ec2_machines() -> BTreeMap<CallClass, RateLimit> {
    BTreeMap::from([(CallClass::Machine, RateLimit { capacity: 1_000, refill_per_second: 2.0 })])
}

/// Settings with typical, fixed latencies. Creating a machine takes `machine_ms`, and `buckets` are the API
/// rate limits.
pub fn fixed_latencies(machine_ms: u64, buckets: BTreeMap<CallClass, RateLimit>) -> Settings {
    let exactly = Range::exactly;
    let latency = Latencies {
        observe: exactly(200),
        image: exactly(0),
        network: exactly(1_000),
        machine: exactly(machine_ms),
        remove: exactly(1_000),
        boot: exactly(10_000),
        enroll: exactly(1_500),
        join: exactly(800),
        upload: exactly(500),
        publish: exactly(40),
        deliver: exactly(20),
        report: exactly(20),
        power: exactly(500),
    };
    let component = ComponentBehavior {
        fetch: exactly(600),
        start: exactly(1_000),
        check: exactly(500),
        join: exactly(700),
        ..ComponentBehavior::default()
    };
    Settings { latency, component, buckets, ..Settings::default() }
}
