//! Runs the real binary as an unprivileged user, with no other program in `PATH`.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use tempfile::TempDir;

const NOBODY: u32 = 65534;
const CREATE: [&str; 6] = ["bundle", "create", "--key", "key", "--out", "bundle.tar"];

/// A home directory with the CLI, a signing key, and a blueprint that takes its packages from a mirror.
struct Operator(TempDir);

impl Operator {
    fn new(mirror: &str) -> Self {
        let dir = TempDir::new().expect("a directory");
        let at = |name: &str| dir.path().join(name);
        let keygen =
            Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(at("key")).status();
        assert!(keygen.expect("ssh-keygen runs").success());
        let public = fs::read_to_string(at("key.pub")).expect("the public key");
        let signer = public.split(' ').take(2).collect::<Vec<_>>().join(" ");
        let blueprint = format!(
            "apiVersion: castrum/v1\nname: small\nsites: {{ here: {{ provider: ssh }} }}\n\
             groups: {{ masters: {{ role: master, machines: [{{ address: 192.0.2.1 }}] }} }}\n\
             stack: {{ name: ./stack, debianMirror: \"{mirror}\" }}\nbundle: {{ signers: [\"{signer}\"] }}\n"
        );
        fs::write(at("cluster.yaml"), blueprint).expect("a blueprint");
        let stack = concat!(env!("CARGO_MANIFEST_DIR"), "/../../blueprints/examples/stack");
        assert!(Command::new("cp").args(["-r", stack]).arg(dir.path()).status().expect("cp runs").success());
        fs::write(at("castrum-agent"), "agent").expect("an agent");
        // The build directory may be private.
        let program = env!("CARGO_BIN_EXE_castrum");
        let linked = fs::hard_link(program, at("castrum"));
        linked.or_else(|_| fs::copy(program, at("castrum")).map(drop)).expect("a copy of the CLI");
        if rustix::process::geteuid().is_root() {
            for name in ["", "key"] {
                chown(at(name), Some(NOBODY), Some(NOBODY)).expect("root changes owners");
            }
        }
        Self(dir)
    }

    /// Checks the exit code, and returns stderr.
    fn run(&self, args: &[&str], code: i32) -> String {
        let dir = self.0.path();
        let mut command = Command::new(dir.join("castrum"));
        command.args(args).current_dir(dir).env_clear().env("HOME", dir).env("PATH", dir);
        command.envs(std::env::vars_os().filter(|(name, _)| {
            name == "SSL_CERT_FILE"
                || name == "CASTRUM_ACCEPT_EXPIRED_LISTS"
                || name.to_string_lossy().to_lowercase().ends_with("_proxy")
        }));
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        let output = command.output().expect("castrum runs");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{stderr}");
        stderr
    }
}

#[test]
fn wrong_mirror_is_reported_by_bundle_create_and_by_upgrade_without_a_cluster() {
    let operator = Operator::new("file:///nowhere/debian");
    for command in [&CREATE[..], &["upgrade"]] {
        let error = operator.run(command, 11);
        assert!(error.contains("has no suite `") && error.contains("`stack.debianMirror`"), "{error}");
    }
}

#[test]
fn bundle_does_not_replace_its_signing_key() {
    let operator = Operator::new("file:///nowhere/debian");
    let error = operator.run(&["bundle", "create", "--key", "key", "--out", "key"], 24);
    assert!(error.contains("`key` exists and is not an offline bundle"), "{error}");
}

#[test]
#[ignore = "make test-sources"]
fn stack_is_bundled_from_the_real_mirror_without_apt() {
    let mut apt = Command::new("apt-get");
    apt.args(["indextargets", "--format", "$(SITE)", "Label: Debian"]);
    let sites = String::from_utf8(apt.output().expect("apt runs").stdout).expect("UTF-8");
    let operator = Operator::new(sites.lines().next().expect("a source for Debian"));
    operator.run(&CREATE, 0);
    assert!(operator.run(&["upgrade"], 0).contains("no pinned packages yet"));
    operator.run(&CREATE, 0);
}
