//! Tests of components with secret files.

use castrum_model::secrets::{Sealed, SecretFiles};

use super::*;

fn with_secrets(credentials: &str, ciphertext: &str) -> Manifest {
    let component = ComponentManifest {
        secrets: Some(SecretFiles::default()),
        sealed: Some(Sealed { encapsulated_key: String::new(), ciphertext: ciphertext.to_owned() }),
        credentials: Some(Digest::of(credentials.as_bytes())),
        ..component("base", 1, &[], 1)
    };
    manifest(Role::Agent, 1, vec![component.with_digest()]).with_digest()
}

fn round_of(rounds: &[Vec<Action>], is_wanted: fn(&Action) -> bool) -> usize {
    rounds.iter().position(|round| round.iter().any(is_wanted)).expect("the action was due")
}

#[test]
fn secret_files_are_written_after_their_account_exists_and_again_only_for_new_credentials() {
    let configures = |action: &Action| matches!(action, Action::Configure { .. });
    let first = with_secrets("old", "one");
    let mut facts = NodeFacts::default();
    let rounds = converge(&first, &mut facts);
    assert!(
        round_of(&rounds, |action| matches!(action, Action::CreateAccount { .. }))
            < round_of(&rounds, configures)
    );

    let signed_again = with_secrets("old", "two");
    assert_eq!(signed_again.content, first.content);
    assert_eq!(decide(&signed_again, &facts, NOW).actions, []);

    let rounds = converge(&with_secrets("new", "three"), &mut facts);
    assert!(
        round_of(&rounds, configures) < round_of(&rounds, |action| matches!(action, Action::Restart { .. }))
    );
}
