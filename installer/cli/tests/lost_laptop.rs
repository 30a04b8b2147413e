//! A cluster's keys do not depend on one machine: `init` lists the user's SSH key, and a key file has a recovery code.

mod program;

use std::fs;
use std::path::Path;
use std::process::Command;

use program::castrum;

const SIMULATED: &str = concat!(
    "apiVersion: castrum/v1\nname: small\nsites: { here: { provider: sim } }\n",
    "groups: { masters: { role: master, count: 1 }, agents: { role: agent, count: 1 } }\nstack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }\n"
);

/// Runs a script, in which `$0` is Castrum. Returns its standard output.
fn shell(home: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script, env!("CARGO_BIN_EXE_castrum")]).current_dir(home);
    let output =
        command.env_clear().env("HOME", home).env("PATH", "/usr/bin:/bin").output().expect("sh runs");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn init_lists_the_ssh_key_wherever_it_is_of_use() {
    for (provider, passphrase, is_administrator, is_authorized) in [
        ("libvirt", "", true, true),
        ("ssh", "", true, false),
        ("libvirt", "open-sesame", false, true),
        ("local", "", false, false),
    ] {
        let home = tempfile::tempdir().expect("a directory");
        let keygen = format!("ssh-keygen -q -t ed25519 -N '{passphrase}' -f .ssh/id_ed25519");
        let public =
            shell(home.path(), &format!("mkdir .ssh; {keygen}; cut -d' ' -f1,2 .ssh/id_ed25519.pub"));

        // `fmt` fails for a blueprint that is not YAML, and must find nothing to change.
        let init =
            format!(r#""$0" init --provider {provider}; cp cluster.yaml written; "$0" fmt cluster.yaml"#);
        shell(home.path(), &format!("{init}; cmp cluster.yaml written"));
        let text = fs::read_to_string(home.path().join("cluster.yaml")).expect("a blueprint");
        assert_eq!(text.contains(&format!("administrators:\n  admin: {public}")), is_administrator, "{text}");
        assert_eq!(text.contains(&format!("authorizedKeys:\n    - {public}")), is_authorized, "{text}");
    }
}

#[test]
fn recovery_code_opens_the_keyring_on_another_machine() {
    let home = tempfile::tempdir().expect("a directory");
    let home = home.path();
    fs::write(home.join("cluster.yaml"), SIMULATED).expect("the file is written");
    let applied = shell(home, r#""$0" apply --yes 2>&1"#);
    let code = shell(home, r#""$0" keys recovery-code"#);
    assert_eq!(code, shell(home, "cat .config/castrum/keys/*"));
    assert!(!applied.contains(code.trim()), "{applied}");
    assert!(!castrum(home, &["keys", "recovery-code", "-o", "json"]).status.success());

    fs::remove_dir_all(home.join(".config")).expect("the key file is removed");
    assert!(!castrum(home, &["keys", "list"]).status.success());

    fs::write(home.join("code"), code.to_lowercase()).expect("the file is written");
    shell(home, r#"! cut -c-40 code | "$0" keys recovery-code --enter"#);
    shell(home, r#""$0" keys recovery-code --enter <code; "$0" keys list"#);
}
