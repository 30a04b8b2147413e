//! Certificates that are signed anew, and keys that take the place of others.

use castrum_model::keys::Stage;
use ring::signature::{ED25519, UnparsedPublicKey};

use super::super::certificate::unpem;
use super::super::contents::Contents;
use super::certificates::trusts;
use super::*;

/// A keyring with two nodes that have joined.
fn joined() -> (Keyring, Vec<IssuedCertificate>) {
    let mut keyring = keyring();
    let mut certificates = Vec::new();
    for node in ["masters-1", "agents-1"] {
        let token = keyring.offer_token(&name(node), 1, NOW + HOUR, NOW).expect("a token");
        let request = Applicant::new().request(node, &token);
        certificates.push(keyring.enrol(&request, &identity(node), NOW, &rng()).expect("a certificate"));
    }
    (keyring, certificates)
}

fn both() -> [NodeName; 2] {
    [name("masters-1"), name("agents-1")]
}

/// Whether something signed by `by` is taken by who trusts what `keys` name.
fn verifies(keys: &castrum_model::keys::Keys, by: &Keyring) -> bool {
    let signature = by.sign("manifest", b"x");
    let input = signing_input("manifest", b"x");
    let decode = |key: &String| base64::Engine::decode(&base64::engine::general_purpose::STANDARD, key);
    keys.verify_keys.iter().any(|key| {
        let key = UnparsedPublicKey::new(&ED25519, decode(key).expect("base64"));
        key.verify(&input, signature.as_bytes()).is_ok()
    })
}

#[test]
fn another_certificate_is_for_the_same_key_and_says_when_it_was_signed() {
    let (mut keyring, before) = joined();
    let later = NOW + 200 * DAY;
    let issued = keyring.renew(&identity("masters-1"), later, &rng()).expect("a certificate");
    let known = keyring.enrolment(&name("masters-1")).and_then(|known| known.key.clone()).expect("a key");
    assert_eq!((known.serial.as_str(), known.not_after), (issued.serial.as_str(), later + 365 * DAY));
    assert_eq!((known.issued, known.joined, known.after_end), (later, NOW, false));
    assert_eq!(known.certificate.as_deref(), Some(issued.pem.as_str()));
    for der in [&issued.der, &before[0].der] {
        let holds = der.windows(known.public_key.len()).any(|part| part == known.public_key);
        assert!(holds, "the node has no other key");
    }
    assert!(known.host_keys.contains(HOST_KEY), "what it proved when it joined is kept");
    keyring.renew(&identity("masters-1"), later + 400 * DAY, &rng()).expect("a certificate");
    let known = keyring.enrolment(&name("masters-1")).and_then(|known| known.key.clone()).expect("a key");
    assert!(known.after_end, "the one before had ended by then");
}

#[test]
fn only_a_key_that_joined_gets_another_certificate() {
    let (mut keyring, _) = joined();
    keyring.offer_token(&name("agents-2"), 1, NOW + HOUR, NOW).expect("a token");
    for node in ["agents-2", "agents-3"] {
        let refused = keyring.renew(&identity(node), NOW, &rng());
        assert!(matches!(refused, Err(EnrolError::NotEnrolled(_))), "{node}");
    }
    // A key in the record that is not the one that joined.
    let of = |keyring: &Keyring, node| keyring.enrolment(&name(node)).and_then(|known| known.key.clone());
    let other = of(&keyring, "agents-1").expect("a key").public_key;
    let known = keyring.contents.enrolments.get_mut(&name("masters-1")).and_then(|known| known.key.as_mut());
    known.expect("a key").public_key = other;
    let refused = keyring.renew(&identity("masters-1"), NOW, &rng());
    assert!(matches!(refused, Err(EnrolError::NotEnrolled(_))), "{refused:?}");
}

#[test]
fn a_rotation_goes_through_its_stages_and_what_the_old_keys_sign_afterwards_is_refused() {
    let (mut keyring, before) = joined();
    let old = self::joined().0;
    let first = keyring.keys().expect("keys");
    assert_eq!((first.stage, first.rotated, first.authorities.len()), (Stage::Steady, false, 1));
    keyring.begin_rotation(NOW + DAY, &rng()).expect("begun");
    let again = keyring.begin_rotation(NOW + DAY, &rng());
    assert!(matches!(again, Err(IssueError::RotationUnderWay)), "two at once");
    let overlap = keyring.keys().expect("keys");
    assert_eq!((overlap.stage, overlap.authorities.len()), (Stage::Overlap, 2));
    assert_eq!(overlap.authorities[0], first.authorities[0], "the old one still signs");
    assert!(verifies(&overlap, &keyring) && verifies(&first, &keyring) && !verifies(&first, &old));
    let renewed = keyring.renew(&identity("agents-1"), NOW + DAY, &rng()).expect("a certificate");
    assert!(trusts(&first.authorities[..1], &renewed.der, NOW + DAY), "nothing is signed by the new one yet");

    keyring.turn(Stage::Overlap, &both()).expect("turned");
    keyring.turn(Stage::Overlap, &both()).expect("it was turned before: nothing happens");
    let reissue = keyring.keys().expect("keys");
    assert_eq!(reissue, castrum_model::keys::Keys { nodes: reissue.nodes.clone(), ..overlap.advanced() });
    assert!(verifies(&reissue, &keyring) && !verifies(&first, &keyring), "the new key signs manifests");
    let refused = keyring.turn(Stage::Reissue, &both());
    assert!(matches!(refused, Err(IssueError::NotReissued(_))), "nobody has a certificate of the new CA");
    let after = keyring.renew(&identity("masters-1"), NOW + DAY, &rng()).expect("a certificate");
    let refused = keyring.turn(Stage::Reissue, &both());
    assert!(
        matches!(&refused, Err(IssueError::NotReissued(node)) if *node == name("agents-1")),
        "{refused:?}"
    );
    assert_eq!(keyring.stage(), Stage::Reissue, "a refusal changes nothing");
    keyring.renew(&identity("agents-1"), NOW + DAY, &rng()).expect("a certificate");
    keyring.turn(Stage::Reissue, &both()).expect("turned");

    let steady = keyring.keys().expect("keys");
    assert_eq!((steady.stage, steady.rotated, steady.authorities.len()), (Stage::Steady, true, 1));
    assert!(trusts(&steady.authorities, &after.der, NOW + DAY));
    for signed_by_old in [&before[0].der, &before[1].der, &renewed.der] {
        assert!(!trusts(&steady.authorities, signed_by_old, NOW + DAY), "the old CA is still trusted");
    }
    assert_ne!(unpem(&steady.authorities[0]), unpem(&first.authorities[0]));
}

#[test]
fn of_the_old_keys_nothing_secret_is_left_once_the_new_ones_sign() {
    let (mut keyring, _) = joined();
    let old = [&keyring.contents.ca_key, &keyring.contents.signing_key].map(|key| key.bytes().to_vec());
    keyring.begin_rotation(NOW, &rng()).expect("begun");
    keyring.turn(Stage::Overlap, &both()).expect("turned");
    let kept = serde_json::to_string(&keyring.contents).expect("json");
    for key in old {
        let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, &key);
        assert!(!kept.contains(&text));
    }
}

/// The public lines of the keys that log in, the first that is tried first.
fn tried(keyring: &Keyring) -> Vec<String> {
    let keys = keyring.ssh_keys().expect("keys");
    keys.iter().map(|key| key.public_key().to_openssh().expect("a line")).collect()
}

#[test]
fn at_every_moment_the_keyring_logs_in_to_whoever_is_a_stage_behind_and_to_nobody_by_the_old_key_in_the_end()
{
    let (mut keyring, _) = joined();
    let old = keyring.ssh_public_line().expect("a line");
    assert_eq!(keyring.keys().expect("keys").logins, std::slice::from_ref(&old));
    keyring.begin_rotation(NOW, &rng()).expect("begun");
    let overlap = keyring.keys().expect("keys").logins;
    assert_eq!((overlap.len(), &overlap[0], tried(&keyring)), (2, &old, vec![old.clone()]));
    keyring.turn(Stage::Overlap, &both()).expect("turned");
    let (new, reissue) = (overlap[1].clone(), keyring.keys().expect("keys").logins);
    assert_eq!(reissue, [new.clone(), old.clone()]);
    assert_eq!(
        tried(&keyring),
        reissue,
        "some node may have gone back to what it had before it knew the new one"
    );
    for node in ["masters-1", "agents-1"] {
        keyring.renew(&identity(node), NOW, &rng()).expect("a certificate");
    }
    keyring.turn(Stage::Reissue, &both()).expect("turned");
    assert_eq!((tried(&keyring), keyring.keys().expect("keys").logins), (vec![new.clone()], vec![new]));
}

#[test]
fn tokens_that_are_out_are_good_until_they_end_and_others_are_not_made_from_the_old_key() {
    let mut keyring = keyring();
    let offer = |keyring: &mut Keyring, node, now| {
        let token = keyring.offer_token(&name(node), 1, now + HOUR, now).expect("a token");
        token.expose().to_string()
    };
    let given = ["agents-1", "agents-2"].map(|node| offer(&mut keyring, node, NOW));
    let stolen = Contents { enrolments: BTreeMap::new(), ..copy(&keyring) };
    let mut stolen = Keyring::from_contents(stolen).expect("a keyring");
    for _ in 0..2 {
        keyring.begin_rotation(NOW + 1, &rng()).expect("begun");
        keyring.turn(Stage::Overlap, []).expect("turned");
        keyring.turn(Stage::Reissue, []).expect("turned");
    }
    assert_eq!(
        ["agents-1", "agents-2"].map(|node| offer(&mut keyring, node, NOW + 2)),
        given,
        "boot data stays"
    );
    let request = Applicant::new().request("agents-1", &JoinToken::parse(&given[0]).expect("a token"));
    keyring.enrol(&request, &identity("agents-1"), NOW + 3, &rng()).expect("it is let in");
    assert_ne!(offer(&mut keyring, "agents-2", NOW + 2 * HOUR), given[1], "it ended unused");
    for (node, now) in [("agents-2", NOW + 2 * HOUR), ("agents-3", NOW)] {
        let forged = offer(&mut stolen, node, now);
        assert_ne!(offer(&mut keyring, node, now), forged, "whoever has the old keyring can join as {node}");
    }
}

/// What a thief of the keyring has.
fn copy(keyring: &Keyring) -> Contents {
    serde_json::from_value(serde_json::to_value(&keyring.contents).expect("json")).expect("contents")
}

#[test]
fn a_rotation_that_was_begun_survives_the_file_and_goes_on_from_there() {
    let place = super::file::Place::new();
    let file = place.file();
    file.create(NOW, &rng()).expect("a keyring");
    let begin = |keyring: &mut Keyring| Ok::<_, KeyringError>(keyring.begin_rotation(NOW, &rng())?);
    file.update(begin).expect("begun");
    let again = file.update(begin).expect_err("it is under way");
    assert!(matches!(again, KeyringError::Keys(IssueError::RotationUnderWay)));
    assert!(again.remedy().contains("castrum apply"), "{}", again.remedy());
    let (one, other) = (file.open().expect("a keyring"), place.file().open().expect("a keyring"));
    assert_eq!(one.keys().expect("keys"), other.keys().expect("keys"));
    assert_eq!((other.stage(), other.rotation_begun()), (Stage::Overlap, Some(NOW)));
}
