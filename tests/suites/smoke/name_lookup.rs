//! The nodes' static programs must never load a host's NSS module, which would bring another glibc into the process.

use std::fs;
use std::process::Command;

use crate::world::{castrum_binary, shell};

/// A module that ends the process when it is loaded.
const MODULE: &str = r"
#include <unistd.h>
__attribute__((constructor)) static void load(void) { _exit(99); }
";
const KUBECONFIG: &str = "
clusters: [{name: test, cluster: {server: 'http://api.invalid'}}]
contexts: [{name: test, context: {cluster: test}}]
current-context: test
";

#[test]
fn controller_loads_no_nss_module_of_the_host() {
    let dir = tempfile::tempdir().expect("a directory");
    let files =
        [("module.c", MODULE), ("nsswitch.conf", "hosts: files fatal dns\n"), ("kubeconfig", KUBECONFIG)];
    for (name, text) in files {
        fs::write(dir.path().join(name), text).expect("the file is written");
    }
    shell(r#"cd "$1"; cc -shared -fPIC -o libnss_fatal.so.2 module.c"#, &[dir.path()]);

    let on_host = |arguments: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-ec"]);
        command.args([r#"mount --bind nsswitch.conf /etc/nsswitch.conf; exec "$@""#, "sh"]).args(arguments);
        command.current_dir(&dir).env("LD_LIBRARY_PATH", dir.path()).env("KUBECONFIG", "kubeconfig");
        command.output().expect("`unshare` starts")
    };
    assert_eq!(on_host(&["getent", "ahosts", "api.invalid"]).status.code(), Some(99));

    let program = castrum_binary().with_file_name("castrum-kube");
    let ran = on_host(&[&program.to_string_lossy(), "remove-node", "agents-1"]);
    assert!(String::from_utf8_lossy(&ran.stderr).contains("failed to lookup address"), "{ran:?}");
}
