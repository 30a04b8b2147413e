//! Tests that a join token works only before its expiry, for one machine and for one key.

use castrum_model::trust::TrustError;

use super::*;

const EXPIRES: u64 = NOW + HOUR;

fn offered() -> (Keyring, JoinToken) {
    let mut keyring = keyring();
    let token = keyring.offer_token(&name("masters-1"), 1, EXPIRES, NOW).expect("a token");
    (keyring, token)
}

fn enroll(keyring: &mut Keyring, request: &JoinRequest, now: u64) -> Result<IssuedCertificate, EnrollError> {
    let before = keyring.enrollment(&name("masters-1")).cloned();
    let result = keyring.enroll(request, &identity("masters-1"), now);
    if result.is_err() {
        assert_eq!(keyring.enrollment(&name("masters-1")).cloned(), before, "a refusal changes nothing");
    }
    result
}

#[test]
fn a_node_joins_with_its_token_and_is_recorded() {
    let (mut keyring, token) = offered();
    let issued = enroll(&mut keyring, &JoiningNode::new().request("masters-1", &token), NOW + 5)
        .expect("a certificate");
    let record = keyring.enrollment(&name("masters-1")).expect("a record").clone();
    assert_eq!((record.incarnation, record.token_expires), (1, EXPIRES));
    let key = record.key.expect("a key");
    assert_eq!((key.serial, key.not_after, key.joined), (issued.serial, issued.not_after, NOW + 5));
    assert!(key.host_keys.contains(HOST_KEY));
    assert_eq!(keyring.enrollments().count(), 1);
}

#[test]
fn token_works_for_one_key_only() {
    let (mut keyring, token) = offered();
    let first = JoiningNode::new();
    let one = enroll(&mut keyring, &first.request("masters-1", &token), NOW).expect("a certificate");
    let thief = JoiningNode::new().request("masters-1", &token);
    assert!(matches!(enroll(&mut keyring, &thief, NOW), Err(EnrollError::TokenAlreadyUsed(_))));
    // The response was lost in a crash, so the same key retries, before and after the token expires.
    for now in [NOW + 1, EXPIRES + DAY] {
        let again = enroll(&mut keyring, &first.request("masters-1", &token), now).expect("a certificate");
        assert_ne!(again.serial, one.serial);
        let key =
            keyring.enrollment(&name("masters-1")).and_then(|record| record.key.clone()).expect("a key");
        assert_eq!((key.joined, key.serial), (NOW, again.serial));
    }
}

#[test]
fn token_is_rejected_at_or_after_its_expiry_time() {
    let (mut keyring, token) = offered();
    let request = JoiningNode::new().request("masters-1", &token);
    for now in [EXPIRES, EXPIRES + 1] {
        assert!(matches!(
            enroll(&mut keyring, &request, now),
            Err(EnrollError::Expired { expired: EXPIRES, .. })
        ));
    }
    assert!(enroll(&mut keyring, &request, EXPIRES - 1).is_ok());
    let already_expired = keyring.offer_token(&name("masters-2"), 1, NOW, NOW);
    assert!(matches!(already_expired, Err(EnrollError::Expired { .. })));
    assert!(keyring.enrollment(&name("masters-2")).is_none());
}

#[test]
fn only_the_node_that_the_token_names_may_join() {
    let (mut keyring, token) = offered();
    let second = keyring.offer_token(&name("masters-2"), 1, EXPIRES, NOW).expect("a token");
    let node = JoiningNode::new();
    let wrong = |result| matches!(result, Err(EnrollError::Proof { source: TrustError::WrongProof, .. }));
    assert!(wrong(enroll(&mut keyring, &node.request("masters-1", &second), NOW)));
    let stolen_name = keyring.enroll(&node.request("masters-2", &token), &identity("masters-2"), NOW);
    assert!(wrong(stolen_name));
    let other_machine = enroll(&mut keyring, &node.request("masters-2", &second), NOW);
    assert!(matches!(other_machine, Err(EnrollError::OtherNode { .. })));
    let unknown = keyring.enroll(&node.request("masters-3", &token), &identity("masters-3"), NOW);
    assert!(matches!(unknown, Err(EnrollError::Unknown(_))));
    assert!(matches!(keyring.token(&name("masters-3")), Err(EnrollError::Unknown(_))));
}

#[test]
fn token_from_another_keyring_is_rejected() {
    let (mut keyring, _) = offered();
    let (_, foreign) = offered();
    let refused = enroll(&mut keyring, &JoiningNode::new().request("masters-1", &foreign), NOW);
    assert!(matches!(refused, Err(EnrollError::Proof { .. })));
}

#[test]
fn tampered_join_request_is_rejected() {
    let (mut keyring, token) = offered();
    let mut swapped = JoiningNode::new().request("masters-1", &token);
    swapped.statement.csr = JoiningNode::new().csr();
    assert!(matches!(enroll(&mut keyring, &swapped, NOW), Err(EnrollError::Proof { .. })));
    let mut pinned = JoiningNode::new().request("masters-1", &token);
    pinned.statement.host_keys.clear();
    assert!(matches!(enroll(&mut keyring, &pinned, NOW), Err(EnrollError::Proof { .. })));
}

#[test]
fn valid_token_still_requires_a_valid_csr() {
    let (mut keyring, token) = offered();
    let mut statement = JoiningNode::new().statement("masters-1", 1);
    *statement.csr.last_mut().expect("bytes") ^= 1;
    let refused = enroll(&mut keyring, &statement.prove(&token), NOW);
    assert!(matches!(refused, Err(EnrollError::Issue { source: IssueError::Request(_), .. })));
    let refused = enroll(&mut keyring, &JoiningNode::new().request("masters-1", &token), 7);
    assert!(matches!(refused, Err(EnrollError::Issue { source: IssueError::Pki(PkiError::Clock(7)), .. })));
}

#[test]
fn token_is_stable_until_it_expires_unused() {
    let (mut keyring, token) = offered();
    let node = name("masters-1");
    let later = keyring.offer_token(&node, 1, EXPIRES + HOUR, NOW + 60).expect("a token");
    assert_eq!(later.expose(), token.expose());
    assert_eq!(keyring.token(&node).expect("a token").expose(), token.expose());
    let fresh = keyring.offer_token(&node, 1, EXPIRES + HOUR, EXPIRES).expect("a token");
    assert_ne!(fresh.expose(), token.expose());
    let old = JoiningNode::new().request("masters-1", &token);
    assert!(matches!(enroll(&mut keyring, &old, EXPIRES + 1), Err(EnrollError::Proof { .. })));
    let new = JoiningNode::new().request("masters-1", &fresh);
    assert!(enroll(&mut keyring, &new, EXPIRES + 1).is_ok());
    let spent = keyring.offer_token(&node, 1, EXPIRES + DAY, EXPIRES + 3 * HOUR).expect("a token");
    assert_eq!(spent.expose(), fresh.expose(), "the user data of a joined node does not change");
}

#[test]
fn replaced_machine_cannot_rejoin() {
    let (mut keyring, token) = offered();
    let node = name("masters-1");
    let old = JoiningNode::new();
    enroll(&mut keyring, &old.request("masters-1", &token), NOW).expect("a certificate");
    let second = keyring.offer_token(&node, 2, EXPIRES, NOW).expect("a token");
    assert_ne!(second.expose(), token.expose());

    let as_old = enroll(&mut keyring, &old.request("masters-1", &token), NOW);
    assert!(matches!(as_old, Err(EnrollError::OtherIncarnation { requested: 1, current: 2, .. })));
    let as_new = enroll(&mut keyring, &old.statement("masters-1", 2).prove(&token), NOW);
    assert!(matches!(as_new, Err(EnrollError::Proof { .. })));
    let future = enroll(&mut keyring, &old.statement("masters-1", 3).prove(&second), NOW);
    assert!(matches!(future, Err(EnrollError::OtherIncarnation { requested: 3, current: 2, .. })));
    let renewed = keyring.renew(&identity("masters-1"), 365 * DAY, NOW);
    assert!(matches!(renewed, Err(EnrollError::NotEnrolled(_))));
    let back = keyring.offer_token(&node, 1, EXPIRES, NOW);
    assert!(matches!(back, Err(EnrollError::OtherIncarnation { requested: 1, current: 2, .. })));

    let new = JoiningNode::new().statement("masters-1", 2).prove(&second);
    assert!(enroll(&mut keyring, &new, NOW).is_ok());
}

#[test]
fn enrolled_node_gets_new_certificates_only_for_its_enrolled_key() {
    let (mut keyring, token) = offered();
    let node = JoiningNode::new();
    let late = EXPIRES + 300 * DAY;
    let before = keyring.renew(&identity("masters-1"), 365 * DAY, NOW);
    assert!(matches!(before, Err(EnrollError::NotEnrolled(_))));
    enroll(&mut keyring, &node.request("masters-1", &token), NOW).expect("a certificate");

    let renewed = keyring.renew(&identity("masters-1"), 365 * DAY, late).expect("a certificate");
    assert_eq!(renewed.not_after, late + 365 * DAY);
    let key = keyring.enrollment(&name("masters-1")).and_then(|record| record.key.clone()).expect("a key");
    assert_eq!((key.serial, key.joined), (renewed.serial, NOW));
    assert!(key.host_keys.contains(HOST_KEY), "renewal keeps the pinned host keys");

    assert_eq!(key.public_key, rcgen::PublicKeyData::subject_public_key_info(&node.key));
    let elsewhere = keyring.renew(&identity("masters-2"), 365 * DAY, NOW);
    assert!(matches!(elsewhere, Err(EnrollError::NotEnrolled(_))));
}

#[test]
fn a_forgotten_node_is_unknown() {
    let (mut keyring, token) = offered();
    let request = JoiningNode::new().request("masters-1", &token);
    assert!(keyring.forget(&name("masters-1")));
    assert!(!keyring.forget(&name("masters-1")));
    assert!(matches!(enroll(&mut keyring, &request, NOW), Err(EnrollError::Unknown(_))));
}

#[test]
fn certificate_lasts_as_long_as_the_ca_and_a_replacement_or_removal_revokes_its_key() {
    let replace = |keyring: &mut Keyring| drop(keyring.offer_token(&name("masters-1"), 9, EXPIRES, NOW));
    let remove = |keyring: &mut Keyring| keyring.revoke(&name("masters-1"));

    for depart in [replace, remove] {
        let (mut keyring, token) = offered();
        let node = JoiningNode::new();
        let issued = enroll(&mut keyring, &node.request("masters-1", &token), NOW).expect("a certificate");
        assert_eq!(issued.not_after, keyring.contents.ca_not_after);
        assert!(keyring.revoked_keys().is_empty());

        depart(&mut keyring);
        let key = castrum_model::names::Digest::of(&rcgen::PublicKeyData::subject_public_key_info(&node.key));
        assert!(keyring.revoked_keys().contains(&key));
        assert!(enroll(&mut keyring, &JoiningNode::new().request("masters-1", &token), NOW).is_err());
    }
}
