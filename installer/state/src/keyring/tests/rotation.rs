//! Tests certificate renewal and key rotation.

use std::assert_matches;

use castrum_model::keys::RotationStage;
use ring::signature::{ED25519, UnparsedPublicKey};

use super::certificates::trusts;
use super::*;
use crate::keyring::contents::Contents;
use crate::keyring::x509::pem_to_der;

/// A keyring with two nodes that have joined.
fn joined() -> (Keyring, Vec<IssuedCertificate>) {
    let mut keyring = keyring();
    let mut certificates = Vec::new();
    for node in ["masters-1", "agents-1"] {
        let token = keyring.offer_token(&name(node), 1, NOW + HOUR, NOW).expect("a token");
        let request = JoiningNode::new().request(node, &token);
        certificates.push(keyring.enroll(&request, &identity(node), NOW).expect("a certificate"));
    }
    (keyring, certificates)
}

fn both() -> [NodeName; 2] {
    [name("masters-1"), name("agents-1")]
}

/// Whether a signature from `by` verifies with one of `keys`.
fn verifies(keys: &castrum_model::keys::PublicKeys, by: &Keyring) -> bool {
    let signature = by.sign("manifest", b"x");
    let input = signing_input("manifest", b"x");
    let decode = |key: &String| base64::Engine::decode(&base64::engine::general_purpose::STANDARD, key);
    keys.verify_keys.iter().any(|key| {
        let key = UnparsedPublicKey::new(&ED25519, decode(key).expect("base64"));
        key.verify(&input, signature.as_bytes()).is_ok()
    })
}

#[test]
fn renewal_keeps_the_key_and_records_the_issue_time() {
    let (mut keyring, before) = joined();
    let later = NOW + 200 * DAY;
    let issued = keyring.renew(&identity("masters-1"), 365 * DAY, later).expect("a certificate");
    let record = keyring.enrollment(&name("masters-1")).and_then(|record| record.key.clone()).expect("a key");
    assert_eq!((record.serial.as_str(), record.not_after), (issued.serial.as_str(), later + 365 * DAY));
    assert_eq!((record.issued, record.joined, record.renewed_after_expiry), (later, NOW, false));
    assert_eq!(record.certificate.as_deref(), Some(issued.pem.as_str()));
    for der in [&issued.der, &before[0].der] {
        let holds = der.windows(record.public_key.len()).any(|part| part == record.public_key);
        assert!(holds, "both certificates contain the node's public key");
    }
    assert!(record.host_keys.contains(HOST_KEY), "renewal keeps the pinned host keys");
    keyring.renew(&identity("masters-1"), 365 * DAY, later + 400 * DAY).expect("a certificate");
    let record = keyring.enrollment(&name("masters-1")).and_then(|record| record.key.clone()).expect("a key");
    assert!(record.renewed_after_expiry, "the previous certificate had expired");
}

#[test]
fn renewal_is_refused_unless_the_stored_key_is_the_enrolled_key() {
    let (mut keyring, _) = joined();
    keyring.offer_token(&name("agents-2"), 1, NOW + HOUR, NOW).expect("a token");
    for node in ["agents-2", "agents-3"] {
        let refused = keyring.renew(&identity(node), 365 * DAY, NOW);
        assert!(matches!(refused, Err(EnrollError::NotEnrolled(_))), "{node}");
    }
    // Replace the stored public key with that of another node.
    let enrolled_key =
        |keyring: &Keyring, node| keyring.enrollment(&name(node)).and_then(|record| record.key.clone());
    let other = enrolled_key(&keyring, "agents-1").expect("a key").public_key;
    let record =
        keyring.contents.enrollments.get_mut(&name("masters-1")).and_then(|record| record.key.as_mut());
    record.expect("a key").public_key = other;
    let refused = keyring.renew(&identity("masters-1"), 365 * DAY, NOW);
    assert_matches!(refused, Err(EnrollError::NotEnrolled(_)));
}

#[test]
fn old_keys_are_untrusted_after_all_rotation_stages() {
    let (mut keyring, before) = joined();
    let old = self::joined().0;
    let first = keyring.keys().expect("keys");
    assert_eq!((first.stage, first.rotated, first.authorities.len()), (RotationStage::Steady, false, 1));
    keyring.begin_rotation(NOW + DAY).expect("begun");
    let again = keyring.begin_rotation(NOW + DAY);
    assert!(matches!(again, Err(IssueError::RotationInProgress)), "a second rotation is rejected");
    let overlap = keyring.keys().expect("keys");
    assert_eq!((overlap.stage, overlap.authorities.len()), (RotationStage::Overlap, 2));
    assert_eq!(overlap.authorities[0], first.authorities[0], "the old one still signs");
    assert!(verifies(&overlap, &keyring) && verifies(&first, &keyring) && !verifies(&first, &old));
    let renewed = keyring.renew(&identity("agents-1"), 365 * DAY, NOW + DAY).expect("a certificate");
    assert!(trusts(&first.authorities[..1], &renewed.der, NOW + DAY), "nothing is signed by the new one yet");

    keyring.advance_rotation(RotationStage::Overlap, &both()).expect("advanced");
    keyring.advance_rotation(RotationStage::Overlap, &both()).expect("repeating a stage is a no-op");
    let reissue = keyring.keys().expect("keys");
    assert_eq!(
        reissue,
        castrum_model::keys::PublicKeys {
            nodes: reissue.nodes.clone(),
            ca_expires: reissue.ca_expires,
            ..overlap.next_stage()
        }
    );
    assert!(verifies(&reissue, &keyring) && !verifies(&first, &keyring), "the new key signs manifests");
    let refused = keyring.advance_rotation(RotationStage::Reissue, &both());
    assert!(matches!(refused, Err(IssueError::NotReissued(_))), "no node has a certificate from the new CA");
    let after = keyring.renew(&identity("masters-1"), 365 * DAY, NOW + DAY).expect("a certificate");
    let refused = keyring.advance_rotation(RotationStage::Reissue, &both());
    assert_matches!(&refused, Err(IssueError::NotReissued(node)) if *node == name("agents-1"));
    assert_eq!(keyring.stage(), RotationStage::Reissue, "a refusal changes nothing");
    keyring.renew(&identity("agents-1"), 365 * DAY, NOW + DAY).expect("a certificate");
    keyring.advance_rotation(RotationStage::Reissue, &both()).expect("advanced");

    let steady = keyring.keys().expect("keys");
    assert_eq!((steady.stage, steady.rotated, steady.authorities.len()), (RotationStage::Steady, true, 1));
    assert!(trusts(&steady.authorities, &after.der, NOW + DAY));
    for signed_by_old in [&before[0].der, &before[1].der, &renewed.der] {
        assert!(!trusts(&steady.authorities, signed_by_old, NOW + DAY), "the old CA is still trusted");
    }
    assert_ne!(pem_to_der(&steady.authorities[0]), pem_to_der(&first.authorities[0]));
}

#[test]
fn old_ca_key_and_signing_key_are_discarded_once_new_keys_sign() {
    let (mut keyring, _) = joined();
    let old = [&keyring.contents.ca_key, &keyring.contents.signing_key].map(|key| key.bytes().to_vec());
    keyring.begin_rotation(NOW).expect("begun");
    keyring.advance_rotation(RotationStage::Overlap, &both()).expect("advanced");
    let stored = serde_json::to_string(&keyring.contents).expect("json");
    for key in old {
        let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, &key);
        assert!(!stored.contains(&text));
    }
}

/// The public SSH keys, in the order in which login tries them.
fn login_keys(keyring: &Keyring) -> Vec<String> {
    let keys = keyring.ssh_keys().expect("keys");
    keys.iter().map(|key| key.public_key().to_openssh().expect("a line")).collect()
}

#[test]
fn old_ssh_key_is_usable_until_rotation_completes() {
    let (mut keyring, _) = joined();
    let old = keyring.ssh_public_line().expect("a line");
    assert_eq!(keyring.keys().expect("keys").login_keys, std::slice::from_ref(&old));
    keyring.begin_rotation(NOW).expect("begun");
    let overlap = keyring.keys().expect("keys").login_keys;
    assert_eq!((overlap.len(), &overlap[0], login_keys(&keyring)), (2, &old, vec![old.clone()]));
    keyring.advance_rotation(RotationStage::Overlap, &both()).expect("advanced");
    let new = overlap[1].clone();
    let reissue = keyring.keys().expect("keys").login_keys;
    assert_eq!(reissue, [new.clone(), old.clone()]);
    assert_eq!(login_keys(&keyring), reissue, "a rolled-back node may accept only the old key");
    for node in ["masters-1", "agents-1"] {
        keyring.renew(&identity(node), 365 * DAY, NOW).expect("a certificate");
    }
    keyring.advance_rotation(RotationStage::Reissue, &both()).expect("advanced");
    assert_eq!(
        (login_keys(&keyring), keyring.keys().expect("keys").login_keys),
        (vec![new.clone()], vec![new])
    );
}

#[test]
fn rotation_keeps_issued_tokens_valid_and_derives_new_ones_from_a_new_key() {
    let mut keyring = keyring();
    let offer = |keyring: &mut Keyring, node, now| {
        let token = keyring.offer_token(&name(node), 1, now + HOUR, now).expect("a token");
        token.expose().to_string()
    };
    let given = ["agents-1", "agents-2"].map(|node| offer(&mut keyring, node, NOW));
    let stolen = Contents { enrollments: BTreeMap::new(), ..copy(&keyring) };
    let mut stolen = Keyring::from_contents(stolen).expect("a keyring");
    for _ in 0..2 {
        keyring.begin_rotation(NOW + 1).expect("begun");
        keyring.advance_rotation(RotationStage::Overlap, []).expect("advanced");
        keyring.advance_rotation(RotationStage::Reissue, []).expect("advanced");
    }
    assert_eq!(
        ["agents-1", "agents-2"].map(|node| offer(&mut keyring, node, NOW + 2)),
        given,
        "the user data does not change"
    );
    let request = JoiningNode::new().request("agents-1", &JoinToken::parse(&given[0]).expect("a token"));
    keyring.enroll(&request, &identity("agents-1"), NOW + 3).expect("the node joins");
    assert_ne!(offer(&mut keyring, "agents-2", NOW + 2 * HOUR), given[1], "the token expired unused");
    for (node, now) in [("agents-2", NOW + 2 * HOUR), ("agents-3", NOW)] {
        let forged = offer(&mut stolen, node, now);
        assert_ne!(offer(&mut keyring, node, now), forged, "the old keyring must not derive {node}'s token");
    }
}

/// Copies the keyring's contents, as an attacker would.
fn copy(keyring: &Keyring) -> Contents {
    serde_json::from_value(serde_json::to_value(&keyring.contents).expect("json")).expect("contents")
}

#[test]
fn rotation_in_progress_is_persisted() {
    let fixture = super::file::KeyringFixture::new();
    let file = fixture.file();
    file.create(NOW).expect("a keyring");
    let begin = |keyring: &mut Keyring| Ok::<_, KeyringError>(keyring.begin_rotation(NOW)?);
    file.update(begin).expect("begun");
    let again = file.update(begin).expect_err("a rotation is in progress");
    assert!(matches!(again, KeyringError::Keys(IssueError::RotationInProgress)));
    assert!(again.hint().contains("castrum apply"), "{}", again.hint());
    let one = file.open().expect("a keyring");
    let other = fixture.file().open().expect("a keyring");
    assert_eq!(one.keys().expect("keys"), other.keys().expect("keys"));
    assert_eq!((other.stage(), other.rotation_started_at()), (RotationStage::Overlap, Some(NOW)));
}
