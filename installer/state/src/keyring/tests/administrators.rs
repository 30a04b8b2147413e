//! Keyrings for administrators, with keys from `age-keygen` and `ssh-keygen`. The `age` program judges who can read them.

use std::assert_matches;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use castrum_config::watch::KEYRING_IDENTITY_VARIABLE;
use castrum_model::keys::RotationStage;
use castrum_planner::record::Pins;
use castrum_provider::{SecretReader, SecretRef};

use super::stock_age::documented_commands;
use super::*;
use crate::keyring::personal_keys::{KEY_FILE_ENV, KEY_PASSPHRASE_ENV};
use crate::store::Project;

/// A project, and the private keys of `ada` (Ed25519), `ben` (RSA) and `cy` (age).
struct Team {
    dir: tempfile::TempDir,
    project: Project,
}

impl Team {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let team = Self { project: Project::for_blueprint(&dir.path().join("cluster.yaml")), dir };
        let pins = Pins::new(cluster(), "demo".parse().expect("a name"));
        team.project.write_lock_file(&pins).expect("a lock file");

        let generated = team.shell(
            "ssh-keygen -q -N '' -t ed25519 -f ada; ssh-keygen -q -N '' -t rsa -b 2048 -f ben
             age-keygen -o cy; age-keygen -y cy >cy.pub",
        );
        assert!(generated.status.success(), "{generated:?}");
        team
    }

    fn shell(&self, script: &str) -> Output {
        Command::new("sh").args(["-ec", script]).current_dir(self.dir.path()).output().expect("sh runs")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn public_key(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.pub"))).expect("a public key").trim().to_owned()
    }

    fn list(&self, names: &[&str]) -> Administrators {
        let listed = names.iter().map(|name| ((*name).to_owned(), self.public_key(name))).collect();
        Administrators::parse(&listed).expect("valid keys")
    }

    /// The keyring at `path`, as seen by the holder of the private key `name`.
    fn file_at(&self, path: &Path, name: &str, passphrase: Option<&str>) -> KeyringFile {
        let env = |variable: &str| match variable {
            KEY_FILE_ENV => Some(OsString::from(self.path(name))),
            KEY_PASSPHRASE_ENV => passphrase.map(OsString::from),
            _ => None,
        };
        KeyringFile::new(path, cluster(), Unlock::KeyFile(self.path("key-file")))
            .with_personal_keys(PersonalKeys::from_env(&cluster(), &env))
    }

    fn file(&self, name: &str) -> KeyringFile {
        self.file_at(&self.path("keyring"), name, None).with_pin(self.project.keyring_pin())
    }

    fn create(&self, names: &[&str]) -> Keyring {
        let file = self.file(names[0]).with_initial_administrators(self.list(names));
        file.create(NOW).expect("a keyring")
    }

    fn set(&self, by: &str, names: &[&str]) -> Result<(), KeyringError> {
        self.file(by).set_administrators(&self.list(names), &BTreeSet::new(), NOW)
    }

    /// Runs the documented command with the private key `name`.
    fn age_decrypts(&self, name: &str) -> bool {
        let command = &documented_commands(include_str!("../encryption.rs"))[2];
        let output = self.shell(&command.replace("~/.ssh/id_ed25519", name).replace("FILE", "keyring"));
        output.status.success()
            && fs::read_to_string(self.path("plaintext")).is_ok_and(|text| text.contains("seeds"))
    }

    fn pin(&self) -> Option<String> {
        self.project.keyring_pin().read().expect("the lock file")
    }
}

#[test]
fn each_kind_of_key_opens_the_keyring_in_castrum_and_in_age() {
    let team = Team::new();
    let created = team.create(&["ada", "ben", "cy"]);

    for name in ["ada", "ben", "cy"] {
        assert_eq!(team.file(name).open().expect("the keyring").ca_pem(), created.ca_pem());
        assert_eq!(team.file(name).current_administrator().as_deref(), Some(name));
        assert!(team.age_decrypts(name), "{name}");
    }
    assert!(!team.path("key-file").exists());
}

#[test]
fn adding_rotates_nothing_and_removing_replaces_the_key_and_begins_a_rotation() {
    let team = Team::new();
    team.create(&["ada"]);
    let first_pin = team.pin();
    assert!(!team.age_decrypts("ben"));

    team.set("ada", &["ada", "ben"]).expect("added");
    assert_eq!(team.file("ben").open().expect("the keyring").stage(), RotationStage::Steady);
    assert_eq!(team.pin(), first_pin);
    let extract =
        "grep -a -m1 '^-> castrum-identity ' keyring | cut -d' ' -f3 | base64 -d | age -d -i ben >kept";
    assert!(team.shell(&format!("{extract}; age -d -i kept keyring")).status.success());

    team.set("ada", &["ada", "cy"]).expect("removed");
    assert_eq!(team.file("cy").open().expect("the keyring").stage(), RotationStage::Overlap);
    assert_ne!(team.pin(), first_pin);
    assert!(matches!(team.file("ben").open(), Err(KeyringError::NotAnAdministrator { .. })));
    assert!(!team.age_decrypts("ben") && team.age_decrypts("cy"));
    assert!(!team.shell("age -d -i kept keyring").status.success(), "the old identity opens the new keyring");

    let again = team.set("ada", &["ada"]);
    assert_matches!(again, Err(KeyringError::Keys(IssueError::RotationInProgress)));
}

#[test]
fn removal_changes_the_generated_passwords_that_are_not_in_use() {
    let team = Team::new();
    let file = team.file("ada");
    let remove = |remaining: &[&str], kept: &[&str]| {
        let kept: BTreeSet<String> = kept.iter().map(|name| (*name).to_owned()).collect();
        file.set_administrators(&team.list(remaining), &kept, NOW).expect("removed");
        for stage in [RotationStage::Overlap, RotationStage::Reissue] {
            file.update(|keyring| keyring.advance_rotation(stage, []).map_err(KeyringError::from))
                .expect("the next stage");
        }
        file.open().expect("the keyring")
    };
    let known_to_ben = team.create(&["ada", "ben", "cy"]);
    let known_to_cy = remove(&["ada", "cy"], &["first"]);
    let current = remove(&["ada"], &["first", "second"]);

    // `state recover` reads a master's copy of the seeds.
    let json = serde_json::to_string(current.seeds()).expect("JSON");
    let recovered = Seeds::parse(&json).expect("seeds");
    let knows = |keyring: &Keyring| {
        ["first", "second", "third"].map(|name| keyring.seeds().password(name) == recovered.password(name))
    };
    assert_eq!(knows(&known_to_ben), [true, false, false]);
    assert_eq!(knows(&known_to_cy), [true, true, false]);
    assert_eq!(knows(&current), [true, true, true]);

    assert_eq!(recovered.fingerprint("secret"), known_to_ben.seeds().fingerprint("secret"));
    assert!(Seeds::parse(&json.replace(r#""current":2"#, r#""current":3"#)).is_none());
}

#[test]
fn outdated_lock_file_accepts_the_new_keyring_but_a_current_one_refuses_the_old_keyring() {
    let team = Team::new();
    team.create(&["ada", "cy"]);
    let old_pin = team.pin();
    let old_keyring = fs::read(team.path("keyring")).expect("a keyring");
    team.set("ada", &["ada"]).expect("removed");
    let new_pin = team.pin();

    team.project.keyring_pin().write(old_pin).expect("written");
    assert_eq!(team.file("ada").key_missing_in_lock_file().expect("the keyring"), new_pin);
    team.set("ada", &["ada"]).expect("pinned");
    assert_eq!(team.pin(), new_pin);

    fs::write(team.path("keyring"), old_keyring).expect("written");
    assert!(matches!(team.file("ada").open(), Err(KeyringError::NotPinned { .. })));
}

#[test]
fn keyring_that_an_attacker_encrypts_to_the_administrators_is_refused() {
    let team = Team::new();
    let forgery = team.path("forgery");
    let forger = team.file_at(&forgery, "cy", None).with_initial_administrators(team.list(&["ada", "cy"]));
    forger.create(NOW).expect("a keyring");
    assert!(team.file_at(&forgery, "ada", None).open().is_ok(), "the forgery is a valid keyring for ada");

    let imported = team.file("ada").import(&forgery, &fs::read(&forgery).expect("a keyring"));
    assert!(matches!(imported, Err(KeyringError::NotPinned { .. })), "without a pin: {imported:?}");

    team.create(&["ada"]);
    fs::copy(&forgery, team.path("keyring")).expect("copied");
    assert!(matches!(team.file("ada").open(), Err(KeyringError::NotPinned { .. })));

    let keys = forger.export_backup_keys("id").expect("the keys");
    let env = |name: &str| (name == KEY_FILE_ENV).then(|| team.path("ada").into());
    let personal = PersonalKeys::from_env(&cluster(), &env);
    let decrypt = |pin| BackupKeysFile::open(&forgery, &keys).expect("a header").decrypt(&[], &personal, pin);
    assert!(decrypt(None).is_ok());
    let pin = team.pin();
    assert!(matches!(decrypt(pin.as_deref()), Err(KeyringError::NotPinned { .. })));
}

#[test]
fn identity_of_the_masters_opens_the_keyring_until_an_administrator_is_removed() {
    let team = Team::new();
    let created = team.create(&["ada", "cy"]);
    let (_, secrets) =
        team.file("ada").open_with_secrets(&SecretReader::Local(PathBuf::new())).expect("keys");
    let identity = secrets.read(&SecretRef::Env(KEYRING_IDENTITY_VARIABLE.to_owned())).expect("the identity");

    let env = |name: &str| (name == KEYRING_IDENTITY_VARIABLE).then(|| identity.expose().into());
    let on_master = KeyringFile::new(team.path("keyring"), cluster(), Unlock::KeyFile(team.path("key-file")))
        .with_personal_keys(PersonalKeys::from_env(&cluster(), &env));
    assert_eq!(on_master.open().expect("the keyring").ca_pem(), created.ca_pem());

    team.set("ada", &["ada"]).expect("removed");
    assert!(matches!(on_master.open(), Err(KeyringError::OutdatedIdentity { .. })));
}

#[test]
fn key_file_is_replaced_by_administrators_and_back() {
    let team = Team::new();
    let created = team.file("ada").create(NOW).expect("a keyring");
    let with_key_file = fs::read(team.path("keyring")).expect("a keyring");
    assert_eq!(team.pin(), None);

    team.set("ada", &["ada"]).expect("switched");
    assert_eq!(team.file("ada").open().expect("the keyring").ca_pem(), created.ca_pem());
    assert!(!team.shell("age -d -i key-file keyring").status.success());
    assert!(
        !team.file("ada").can_decrypt(&with_key_file),
        "a holder of the key file could replace the keyring"
    );

    team.file("ada").reseal(Unlock::KeyFile(team.path("key-file"))).expect("resealed");
    assert!(team.shell("age -d -i key-file keyring").status.success());
    assert_eq!(team.pin(), None);
}

#[test]
fn list_without_a_working_key_of_this_machine_changes_nothing() {
    let team = Team::new();
    team.create(&["ada", "cy"]);
    let before = fs::read(team.path("keyring")).expect("a keyring");

    assert!(matches!(team.set("ada", &["cy"]), Err(KeyringError::NotAnAdministrator { .. })));
    assert_eq!(fs::read(team.path("keyring")).expect("a keyring"), before);
}

#[test]
fn ssh_key_with_a_passphrase_needs_it() {
    let team = Team::new();
    assert!(team.shell("ssh-keygen -q -a 1 -N secret -t ed25519 -f dee").status.success());
    team.create(&["ada", "dee"]);

    let open = |passphrase| team.file_at(&team.path("keyring"), "dee", Some(passphrase)).open();
    assert!(matches!(open("wrong"), Err(KeyringError::WrongKeyPassphrase { .. })));
    assert!(open("secret").is_ok());
}

#[test]
fn unusable_and_repeated_public_keys_are_all_reported() {
    let team = Team::new();
    let weak =
        team.shell("ssh-keygen -q -N '' -t ecdsa -f ecdsa; ssh-keygen -q -N '' -t rsa -b 1024 -f short");
    assert!(weak.status.success());

    let listed = [
        ("ada", team.public_key("ada")),
        ("again", team.public_key("ada") + " with another comment"),
        ("cut", team.public_key("ben")[..100].to_owned()),
        ("ecdsa", team.public_key("ecdsa")),
        ("short", team.public_key("short")),
        (
            "small-order",
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA".to_owned(),
        ),
        ("typo", team.public_key("cy").replacen("age1", "age1q", 1)),
    ];
    let invalid = Administrators::parse(&listed.map(|(name, key)| (name.to_owned(), key)).into());
    let names: Vec<_> = invalid.expect_err("invalid keys").into_iter().map(|entry| entry.name).collect();
    assert_eq!(names, ["again", "cut", "ecdsa", "short", "small-order", "typo"]);
}
