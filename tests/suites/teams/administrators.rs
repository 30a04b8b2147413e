//! Each administrator has a key of their own, and outside services can verify the cluster's tokens.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use castrum_model::backup::Backup;
use castrum_tests::backups::restic;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};

use super::TIMEOUT;
use crate::backups::app::{App, IDLE, repositories};
use crate::e2e::recover::KeyringCopy;
use crate::world::{RunOutput, RunningProcess, Scenario, TestCluster, poll_until, scenario, shell};

pub const SCENARIOS: &[Scenario] = &[
    scenario("issuer discovery", &outsider_verifies_a_token_after_the_standard_binding),
    scenario("tokens of the former key", &token_from_the_ecdsa_key_stays_valid),
    scenario("own issuer", &own_issuer_signs_new_tokens_and_old_ones_stay_valid),
    scenario("removed administrator", &removed_administrator_loses_all_access),
];

const VERIFY_TOKEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/teams/verify_token.py");
const DISCOVERY: &str = "/.well-known/openid-configuration";
/// The name of the app whose claim is backed up, and of its backup directory.
const APP: &str = "removal";
/// Restic's exit code for a wrong password.
const WRONG_PASSWORD: i32 = 12;

/// The HTTP status with which the API answers `GET path`. An empty `token` sends none.
fn api_status(world: &TestCluster, path: &str, token: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sk", "--noproxy", "*", "--max-time", "60", "-o", "/dev/null", "-w", "%{http_code}"]);
    if !token.is_empty() {
        curl.args(["-H", &format!("Authorization: Bearer {token}")]);
    }
    let output = curl.arg(format!("https://{}{path}", api_address(world))).output();
    String::from_utf8(output.expect("curl starts").stdout).expect("UTF-8")
}

fn api_address(world: &TestCluster) -> SocketAddr {
    SocketAddr::new(world.address("masters-1"), 6443)
}

fn new_token(world: &TestCluster) -> String {
    world.kubectl_line("create token default --duration=2h").trim().to_owned()
}

fn outsider_verifies_a_token_after_the_standard_binding(world: &TestCluster) {
    let await_status = |expected: &str| {
        poll_until(TIMEOUT, "RBAC to decide about anonymous discovery", || {
            let status = api_status(world, DISCOVERY, "");
            if status == expected { Ok(()) } else { Err(status) }
        });
    };
    world.kubectl_line("delete clusterrolebinding issuer-discovery --ignore-not-found");
    await_status("403");
    world.kubectl_line(
        "create clusterrolebinding issuer-discovery --clusterrole=system:service-account-issuer-discovery \
         --group=system:unauthenticated",
    );
    await_status("200");
    assert_eq!(api_status(world, "/version", ""), "401");

    world.write(
        "api-ca.crt",
        &world.kubectl_line(r"get configmap kube-root-ca.crt -o jsonpath={.data.ca\.crt}"),
    );
    let verify = |token: &str| {
        let mut python = Command::new("python3");
        python
            .args([VERIFY_TOKEN, token, &api_address(world).to_string()])
            .arg(world.dir().join("api-ca.crt"));
        python.output().expect("python starts")
    };
    let token = new_token(world);
    let verified = verify(&token);
    assert_eq!(verified.stdout, b"system:serviceaccount:default:default\n", "{verified:?}");

    let other = new_token(world);
    let spliced =
        [token.rsplit_once('.').expect("a JWT").0, other.rsplit_once('.').expect("a JWT").1].join(".");
    assert!(!verify(&spliced).status.success(), "the verifier accepts the signature of another token");
    world.kubectl_line("delete clusterrolebinding issuer-discovery");
}

/// Version 0.1.0 signed tokens with the ECDSA key `service-account`.
fn token_from_the_ecdsa_key_stays_valid(world: &TestCluster) {
    let rng = SystemRandom::new();
    let token = new_token(world);
    let claims = token.split('.').nth(1).expect("a JWT");
    let sign = |pkcs8: &[u8]| {
        let key =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &rng).expect("a P-256 key");
        let signed = format!("{}.{claims}", URL_SAFE_NO_PAD.encode(r#"{"alg":"ES256"}"#));
        format!(
            "{signed}.{}",
            URL_SAFE_NO_PAD.encode(key.sign(&rng, signed.as_bytes()).expect("a signature"))
        )
    };

    let read_key =
        "sudo grep -v ^- /opt/castrum/active/kube-apiserver/secrets/service-account.key | tr -d '\\n'";
    let key = STANDARD.decode(world.ssh("masters-1", read_key)).expect("base64");
    assert_eq!(api_status(world, "/api", &sign(&key)), "200");

    let unknown_key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &rng).expect("a key");
    assert_eq!(api_status(world, "/api", &sign(unknown_key.as_ref())), "401");
}

fn own_issuer_signs_new_tokens_and_old_ones_stay_valid(world: &TestCluster) {
    const SETTING: &str = "stack.settings.kube-apiserver.serviceAccountIssuers";
    const ISSUER: &str = "https://id.example.org/teams";

    let old_token = new_token(world);
    world.set(SETTING, json!([ISSUER]));
    world.apply_ok();
    world.remove(SETTING);

    let token = new_token(world);
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).expect("a JWT")).expect("base64");
    assert_eq!(serde_json::from_slice::<Value>(&claims).expect("JSON")["iss"], ISSUER);
    assert_eq!([&token, &old_token].map(|token| api_status(world, "/api", token)), ["200", "200"]);

    let discovery = world.kubectl(&["get", "--raw", DISCOVERY]);
    let discovery: Value = serde_json::from_str(&discovery).expect("JSON");
    assert_eq!(discovery["issuer"], ISSUER);
    assert_eq!(discovery["jwks_uri"], format!("{ISSUER}/openid/v1/jwks"));
    world.apply_ok();
}

/// An administrator with an SSH key and a copy of the project directory.
struct Bob<'a> {
    world: &'a TestCluster,
    home: tempfile::TempDir,
}

impl Bob<'_> {
    fn key(&self) -> PathBuf {
        self.home.path().join(".ssh/id_ed25519")
    }

    fn castrum(&self, line: &str) -> RunOutput {
        let home = self.home.path();
        let mut command = self.world.castrum_in(home);
        command.args(line.split(' ')).env("XDG_CONFIG_HOME", home).env("CASTRUM_ADMIN_KEY_FILE", self.key());
        RunningProcess::start(command, home).wait(TIMEOUT)
    }

    /// Accepts any server certificate, so that only the API can refuse.
    fn who_am_i(&self) -> Result<String, String> {
        let kubeconfig = self.home.path().join("kubeconfig");
        let flags = format!("--kubeconfig={} --insecure-skip-tls-verify", kubeconfig.display());
        self.world.try_kubectl_line(&format!("{flags} auth whoami"))
    }
}

fn removed_administrator_loses_all_access(world: &TestCluster) {
    let ada_key = world.dir().join("config/castrum/admin.key");
    let bob = Bob { world, home: tempfile::tempdir().expect("a directory") };
    let ada_public = shell(r#"[ -e "$1" ] || age-keygen -o "$1"; age-keygen -y "$1""#, &[&ada_key]);
    let bob_public =
        shell(r#"mkdir "${1%/*}"; ssh-keygen -qN "" -t ed25519 -f "$1"; cat "$1.pub""#, &[&bob.key()]);
    world.set("administrators", json!({ "ada": ada_public.trim(), "bob": bob_public.trim() }));
    world.apply_ok();

    let app = App::start(world, APP, "agents-1", IDLE);
    app.write("before");
    let old_backup = app.back_up("");

    // Bob has access, and keeps a copy of everything.
    shell(r#"cd "$1"; cp -a cluster.yaml castrum.lock .castrum "$2""#, &[world.dir(), bob.home.path()]);
    let issued = bob.castrum("kubeconfig --out kubeconfig");
    assert_eq!(issued.code, 0, "{}", issued.tail());
    assert!(bob.who_am_i().expect("the API accepts Bob").contains("castrum:admin:bob"));
    let token = new_token(world);
    assert_eq!(api_status(world, "/api", &token), "200");
    let keyring = KeyringCopy::capture_with(world, &bob.key());
    let known_keys = backup_keys(world, &bob.key()).expect("Bob decrypts the backup keys");
    assert_eq!(dump(world, &old_backup, known_keys.lines().next().expect("a key")).stdout, b"before");

    world.remove("administrators.bob");
    assert!(world.apply_ok().stderr.contains("not rotated: the backups taken so far"));
    app.await_ready();
    app.write("after");
    let new_backup = app.back_up("");

    keyring.assert_rejected(world);
    let refusal = bob.who_am_i().expect_err("the API accepts Bob's kubeconfig");
    assert!(refusal.contains("Unauthorized"), "{refusal}");
    assert_eq!(api_status(world, "/api", &token), "401");
    assert_eq!(backup_keys(world, &bob.key()), None);
    for key in known_keys.lines() {
        assert_eq!(dump(world, &new_backup, key).status.code(), Some(WRONG_PASSWORD));
    }

    // Ada can read both backups.
    let current_keys = backup_keys(world, &ada_key).expect("Ada decrypts the backup keys");
    assert_eq!(dump(world, &new_backup, current_keys.lines().next().expect("a key")).stdout, b"after");
    app.restore(&format!("{} --allow-data-loss", old_backup.name), 0, "restored");
    app.await_ready();
    assert_eq!(app.read(), "before");
    world.run_ok(&["plan", "--detailed-exitcode"]);
}

/// Decrypts the store's backup keys with `age` and an administrator's private key.
fn backup_keys(world: &TestCluster, private_key: &Path) -> Option<String> {
    let script = r#"grep -a -m1 '^-> castrum-identity ' "$1" | cut -d' ' -f3 | base64 -d | age -d -i "$2" |
        age -d -i - "$1" || true"#;
    let keys = shell(script, &[&repositories(world, APP).with_file_name("keys.age"), private_key]);
    (!keys.is_empty()).then_some(keys)
}

/// Prints the app's file in `backup` with plain restic, and the password that `key` gives.
fn dump(world: &TestCluster, backup: &Backup, key: &str) -> Output {
    let script = r#"repository=$(dirname "$(dirname */snapshots/"$1")")
        export RESTIC_PASSWORD=$(printf %s "restic $repository" | openssl dgst -sha256 -hmac "$KEY" -r | cut -c-64)
        exec "$0" dump --no-cache --no-lock --repo "$repository" "$1" /data/file"#;
    let snapshot = &backup.files().expect("a backup of files").id;

    let mut command = Command::new("sh");
    command.args(["-ec", script]).arg(restic()).arg(snapshot.as_str());
    command.env("KEY", key).current_dir(repositories(world, APP)).output().expect("restic starts")
}
