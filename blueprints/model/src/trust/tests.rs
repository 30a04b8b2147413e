//! Tests that tampered tokens, join requests and host key proofs are rejected.

use super::*;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHvH+8Y/abc= root@masters-1";
const OTHER_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIZZZZZZZabc=";

fn token_for(cluster: &str, node: &str, incarnation: u64, expires: u64) -> JoinToken {
    let cluster = cluster.parse().expect("an id");
    let node = node.parse().expect("a name");
    let claims = JoinClaims { cluster: &cluster, node: &node, incarnation, expires };
    JoinToken::derive(&[7; 32], &claims)
}

fn token() -> JoinToken {
    token_for("0123456789ab", "masters-1", 1, 1000)
}

fn statement() -> JoinStatement {
    JoinStatement {
        node: "masters-1".parse().expect("a name"),
        incarnation: 1,
        csr: vec![1, 2, 3],
        host_keys: BTreeSet::from([host_key(KEY).expect("a key")]),
        nonce: Nonce::from_bytes([9; 32]),
    }
}

#[test]
fn token_depends_on_every_claim() {
    let all = [
        token(),
        token_for("0123456789ac", "masters-1", 1, 1000),
        token_for("0123456789ab", "masters-2", 1, 1000),
        token_for("0123456789ab", "masters-1", 2, 1000),
        token_for("0123456789ab", "masters-1", 1, 1001),
    ];
    let texts: BTreeSet<String> = all.iter().map(|token| token.expose().to_string()).collect();
    assert_eq!(texts.len(), all.len());
    assert_eq!(token().expose(), token().expose());
    let claims = JoinClaims {
        cluster: &"0123456789ab".parse().expect("an id"),
        node: &"masters-1".parse().expect("a name"),
        incarnation: 1,
        expires: 1000,
    };
    assert_ne!(JoinToken::derive(&[8; 32], &claims).expose(), token().expose());
}

#[test]
fn token_matches_the_reference_hmac() {
    // Python: hmac.new(b"\7"*32, b"castrum-join-v1\0" + every field after its length in eight bytes, "sha256").
    let known = "14cd5db0b597b8ae779b4ff41edeaadf1e26817d208d063e81a03f847357a062";
    assert_eq!(token().expose().as_str(), known);
}

#[test]
fn token_parser_accepts_only_a_whole_token_without_echoing_bad_input() {
    let text = token().expose();
    assert_eq!(JoinToken::parse(&format!("{}\n", *text)).expect("a token").expose(), text);
    for bad in ["", "zz", &text[1..], &text[2..], &format!("{}00", *text), &"+".repeat(64)] {
        let error = JoinToken::parse(bad).expect_err("not a token").to_string();
        assert!(bad.len() < 8 || !error.contains(bad), "{error}");
    }
}

#[test]
fn debug_output_of_a_token_is_redacted() {
    assert_eq!(format!("{:?}", token()), "JoinToken(redacted)");
}

#[test]
fn proof_is_valid_only_for_its_token_and_statement() {
    let request = statement().prove(&token());
    assert_eq!(request.verify(&token()), Ok(()));
    let other_token = token_for("0123456789ab", "masters-1", 2, 1000);
    assert_eq!(request.verify(&other_token), Err(TrustError::WrongProof));

    let tamperings: [fn(&mut JoinRequest); 8] = [
        |r| r.statement.node = "masters-2".parse().expect("a name"),
        |r| r.statement.incarnation = 2,
        |r| r.statement.csr.push(0),
        |r| r.statement.host_keys.clear(),
        |r| r.statement.host_keys = BTreeSet::from([host_key(OTHER_KEY).expect("a key")]),
        |r| assert!(r.statement.host_keys.insert(host_key(OTHER_KEY).expect("a key"))),
        |r| r.statement.nonce = Nonce::from_bytes([8; 32]),
        |r| r.proof = JoinProof::from_bytes([0; 32]),
    ];
    for (index, tamper) in tamperings.iter().enumerate() {
        let mut tampered = request.clone();
        tamper(&mut tampered);
        assert_eq!(tampered.verify(&token()), Err(TrustError::WrongProof), "tampering {index}");
    }
}

#[test]
fn host_keys_that_could_inject_known_hosts_entries_are_rejected() {
    for key in [
        "ssh-ed25519",
        "ssh-ed25519 AAAA comment",
        "ssh-ed25519  AAAA",
        "ssh-ed25519 AAAA\n* ssh-rsa BBBB",
        "a,b c",
    ] {
        let mut bad = statement();
        bad.host_keys = BTreeSet::from([key.to_owned()]);
        assert_eq!(bad.prove(&token()).verify(&token()), Err(TrustError::NotAHostKey), "{key}");
    }
    let mut many = statement();
    many.host_keys = (0..=MAX_HOST_KEYS).map(|n| format!("ssh-ed25519 AAAA{n}")).collect();
    assert_eq!(many.prove(&token()).verify(&token()), Err(TrustError::TooManyHostKeys));
}

#[test]
fn join_request_json_parses_only_with_well_formed_hex_fields() {
    let request = statement().prove(&token());
    let json = serde_json::to_string(&request).expect("json");
    assert!(!json.contains(token().expose().as_str()));
    assert_eq!(serde_json::from_str::<JoinRequest>(&json).expect("a request"), request);
    let proof = request.proof.to_string();
    for bad in
        [json.replace(&proof, &proof[2..]), json.replace("010203", "01020"), json.replace("010203", "01020x")]
    {
        assert!(serde_json::from_str::<JoinRequest>(&bad).is_err(), "{bad}");
    }
}

#[test]
fn token_is_serialized_only_by_fields_that_opt_in() {
    #[derive(Serialize, Deserialize)]
    struct Carrier {
        #[serde(with = "exposed_token")]
        token: JoinToken,
    }
    let json = serde_json::to_string(&Carrier { token: token() }).expect("json");
    assert_eq!(serde_json::from_str::<Carrier>(&json).expect("read back").token.expose(), token().expose());
    let error =
        serde_json::from_str::<Carrier>(r#"{"token":"5ec4e7"}"#).err().expect("too short").to_string();
    assert!(!error.contains("5ec4e7"), "{error}");
}

#[test]
fn host_key_proof_requires_the_token_from_user_data() {
    let line = |key| format!("ssh-ed25519 {}\n", host_key_proof(&token(), key).expect("a proof"));
    let proofs = format!("ssh-rsa {}\n{}", "0".repeat(64), line(KEY));
    assert_eq!(verify_host_key(&token(), KEY, &proofs), Ok(()));

    let kind = || "ssh-ed25519".to_owned();
    let mismatch = Err(TrustError::HostKeyMismatch { kind: kind() });
    let not_proven = Err(TrustError::HostKeyNotProven { kind: kind() });
    // A man in the middle presents another key, with the real proofs or with proofs from a different token.
    assert_eq!(verify_host_key(&token(), OTHER_KEY, &proofs), mismatch);
    let theirs = token_for("0123456789ab", "masters-1", 2, 1000);
    let forged = format!("ssh-ed25519 {}\n", host_key_proof(&theirs, OTHER_KEY).expect("a proof"));
    assert_eq!(verify_host_key(&token(), OTHER_KEY, &forged), mismatch);
    // A proof for another key type does not count, even if its MAC is correct.
    let other_type = line(KEY).replace("ssh-ed25519", "ssh-rsa");
    for nothing in ["", "\n\n", "ssh-ed25519", "ssh-ed25519 00", &other_type, &line(KEY).repeat(2000)] {
        assert_eq!(verify_host_key(&token(), KEY, nothing), not_proven, "{}", nothing.len());
    }
    assert_eq!(verify_host_key(&token(), "nonsense", &proofs), Err(TrustError::NotAHostKey));
}

#[test]
fn signing_input_includes_the_kind() {
    assert_eq!(signing_input("m", b"ab"), b"castrum-sign-v1\0\0\0\0\0\0\0\0\x01m\0\0\0\0\0\0\0\x02ab");
    assert_ne!(signing_input("ma", b"b"), signing_input("m", b"ab"));
}
