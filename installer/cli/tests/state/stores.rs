//! Tests the state in stores that differ from AWS, and the bucket test's messages.

use crate::APPLY;
use crate::s3::S3Emulator;
use crate::team::{Checkout, Team};

/// A checkout whose `state` section has only `url` and `endpoint`, and an emulator with one rule for all requests.
fn store_with(rule: &str) -> (S3Emulator, Team, Checkout) {
    let s3 = S3Emulator::start();
    s3.control(&format!("rule?part=/&times=0&{rule}"));
    let team = Team::with_emulator(s3.port, 10);
    let ada = team.checkout("ada");
    (s3, team, ada)
}

#[track_caller]
fn assert_shares_state(rule: &str) {
    let (s3, team, ada) = store_with(rule);
    ada.run(&APPLY).assert(0, &["everything is healthy"]);
    let ben = team.checkout("ben");
    ben.run(&APPLY).assert(0, &["everything is healthy"]);

    assert_eq!(ada.lock(), ben.lock());
    assert!(s3.lease_json()["lease"].is_null(), "the lease is released");
    assert!(!s3.dump().keys().any(|name| name.contains("probe")), "the bucket test deletes its object");
}

#[test]
fn store_that_compares_bare_etags_holds_state() {
    assert_shares_state("do=bare_etags");
}

#[test]
fn store_that_ignores_bare_etags_never_gets_one() {
    assert_shares_state("do=ignore_bare_etags");
}

#[test]
fn store_that_checks_the_region_needs_no_region_setting() {
    assert_shares_state("do=region&method=*");
}

#[test]
fn bucket_with_object_lock_holds_state() {
    assert_shares_state("do=object_lock");
}

#[test]
fn bucket_test_names_the_operation_the_stores_error_and_the_fix() {
    for (rule, expected) in [
        (
            "do=deny&method=DELETE",
            &["cannot delete an object: permission denied (HTTP 403, AccessDenied: ", "and delete objects"][..],
        ),
        (
            "do=no_conditions",
            &[
                "cannot create an object with `If-None-Match`",
                "HTTP 501, NotImplemented: ",
                "needs conditional writes",
            ],
        ),
        ("do=refuse_etags", &["refuses conditional writes even if their condition holds", "If-Match"]),
    ] {
        let (s3, _team, ada) = store_with(rule);
        ada.run(&APPLY).assert(11, expected);
        assert!(!s3.dump().contains_key("small/lease.json"), "{rule}");
    }
}

/// The emulator's message repeats the key's ID.
#[test]
fn error_omits_a_secret_that_was_given_as_the_keys_id() {
    let (_s3, mut team, _) = store_with("do=deny&method=GET");
    team.environment = vec![("AWS_ACCESS_KEY_ID", crate::team::SECRET.to_owned())];
    team.checkout("ada").run(&["status"]).assert(1, &["AccessDenied: The key [redacted] may not do that"]);
}
