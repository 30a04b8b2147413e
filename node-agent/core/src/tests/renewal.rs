use castrum_model::manifest::Peer;
use castrum_model::trust::{BACKDATED_SECONDS, Validity};

use super::*;
use crate::renewal::{Urgency, urgency};

const START: u64 = 1_800_000_000;
const LIFETIME: u64 = 480;
const YEAR: u64 = 365 * 86_400;

fn manifest_of(node: &str, lifetime: u64) -> Manifest {
    let peer = |name: &str| Peer::new(name.parse().unwrap(), [10, 0, 0, 1].into());
    Manifest {
        node: node.parse().unwrap(),
        masters: ["m-1", "m-2", "m-3"].map(peer).into(),
        certificate_lifetime: Some(lifetime),
        ..pair(1)
    }
}

fn certificate(issued: u64, lifetime: u64) -> Validity {
    Validity {
        from: Timestamp((issued - BACKDATED_SECONDS) * 1000),
        until: Timestamp((issued + lifetime) * 1000),
    }
}

/// The times at which the node renews during three lifetimes.
fn renewals(node: &str) -> Vec<u64> {
    let manifest = manifest_of(node, LIFETIME);
    let mut times = Vec::new();
    for now in START..=START + 3 * LIFETIME {
        let current = certificate(times.last().copied().unwrap_or(START), LIFETIME);
        match urgency(current, &manifest, Timestamp(now * 1000)) {
            Urgency::NotDue => {}
            Urgency::Due => times.push(now),
            Urgency::Overdue => panic!("{node} is late at {now}"),
        }
    }
    times
}

#[test]
fn nodes_renew_four_times_per_lifetime_and_masters_take_turns() {
    assert_eq!(renewals("a-1").len(), 12);
    assert_ne!(renewals("a-1"), renewals("a-2"));

    let mut masters = ["m-1", "m-2", "m-3"].map(renewals).concat();
    masters.sort_unstable();
    assert_eq!(masters.len(), 36);
    assert!(masters.windows(2).all(|pair| pair[1] - pair[0] == 40), "{masters:?}");
}

#[test]
fn changed_lifetime_takes_effect_within_a_quarter_of_the_shorter_one() {
    let later = Timestamp((START + LIFETIME / 4) * 1000);

    assert_eq!(urgency(certificate(START, YEAR), &manifest_of("a-1", LIFETIME), later), Urgency::Due);
    assert_eq!(urgency(certificate(START, LIFETIME), &manifest_of("a-1", YEAR), later), Urgency::Due);
}

#[test]
fn certificate_that_is_expired_or_not_yet_valid_is_overdue() {
    let at = |now: u64| urgency(certificate(START, YEAR), &manifest_of("a-1", YEAR), Timestamp(now * 1000));

    assert_eq!(at(START + YEAR - 60), Urgency::Overdue);
    assert_eq!(at(START + 3 * YEAR), Urgency::Overdue);
    assert_eq!(at(START - YEAR), Urgency::Overdue);
    assert_eq!(at(START - 60), Urgency::NotDue);
}
