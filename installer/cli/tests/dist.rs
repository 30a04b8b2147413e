//! Tests `installer/packaging/package.sh`, which `make install`, `make uninstall` and `make dist` run.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

const NOBODY: u32 = 65_534;

/// Returns a shell that runs `script` in `dir`, with a clean environment.
fn shell(dir: &Path, script: &str) -> Command {
    let mut command = Command::new("bash");
    command.args(["-euc", script]).current_dir(dir).env_clear();
    command.env("PATH", "/usr/bin:/bin").env("HOME", dir).env("SOURCE_DATE_EPOCH", "1700000000");
    command.env("CLI", env!("CARGO_BIN_EXE_castrum"));
    command.env("PACKAGE", concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/package.sh"));
    command
}

fn stdout(mut command: Command) -> String {
    let output = command.output().expect("`bash` starts");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn run(dir: &TempDir, script: &str) -> String {
    stdout(shell(dir.path(), script))
}

/// Returns a directory whose subdirectory `built` holds small programs that forward to the CLI.
fn small_binaries() -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("the mode can be set");
    run(
        &dir,
        r#"printf '#!/bin/sh\nexec "$CLI" "$@"\n' >forward
        for program in castrum{,-agent,-imager,-kube,-provider-metal}; do install -D forward built/$program; done"#,
    );
    dir
}

#[test]
fn unprivileged_user_runs_the_cli_from_the_tarball_and_the_deb() {
    let dir = small_binaries();
    let blueprint = include_str!("../../../blueprints/examples/sim.yaml");
    fs::write(dir.path().join("cluster.yaml"), blueprint).expect("the blueprint can be written");
    run(
        &dir,
        r#"ln -sf "$CLI" built/castrum
        COMPRESSION=0 "$PACKAGE" dist built out
        (cd out && sha256sum --check SHA256SUMS)
        umask 022 && chmod 644 cluster.yaml && mkdir tar
        tar -xf out/*.tar -C tar --strip-components 1
        (cd tar && sha256sum --check SHA256SUMS)
        dpkg-deb --extract out/*.deb deb
        rm -r built out"#,
    );
    for prefix in ["tar", "deb/usr"] {
        let script = format!("{prefix}/bin/castrum validate && {prefix}/bin/castrum provider list");
        let mut command = shell(dir.path(), &script);
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        let providers = stdout(command);
        assert!(
            providers.contains(&format!("{prefix}/libexec/castrum/castrum-provider-metal")),
            "{providers}"
        );
    }
}

#[test]
fn packages_are_reproducible_and_complete() {
    let dir = small_binaries();
    let first = run(&dir, r#""$PACKAGE" dist built first >&2 && cat first/SHA256SUMS"#);
    let second = r#"sleep 1 && touch built/* && umask 077
        "$PACKAGE" dist built second >&2 && cat second/SHA256SUMS"#;
    assert_eq!(first, run(&dir, second));
    for list in ["tar -tvzf first/*.tar.gz", "dpkg-deb --contents first/*.deb"] {
        let files = run(&dir, list);
        for file in [
            "bin/castrum -> ../libexec/castrum/castrum",
            "libexec/castrum/castrum-agent",
            "libexec/castrum/castrum-imager",
            "libexec/castrum/castrum-kube",
            "man1/castrum.1",
            "man1/castrum-node-ssh.1",
            "bash-completion/completions/castrum",
            "/_castrum",
            "/castrum.fish",
            "doc/castrum/castrum-watch.service",
            "share/castrum/examples/local.yaml",
            "share/castrum/examples/apps/hello.yaml",
            "share/castrum/schema/blueprint.schema.json",
        ] {
            assert!(files.contains(file), "{file}: {files}");
        }
    }
}

#[test]
fn uninstall_removes_only_what_install_wrote() {
    let dir = small_binaries();
    let remaining = run(
        &dir,
        r#"export DESTDIR="$PWD/staging area" PREFIX=/opt/c
        for _ in first again; do "$PACKAGE" install built; done
        cd "$DESTDIR$PREFIX"
        test -x bin/castrum
        test -s share/doc/castrum/LICENSE
        touch libexec/castrum/castrum-provider-other
        "$PACKAGE" uninstall
        find . ! -type d"#,
    );
    assert_eq!(remaining, "./libexec/castrum/castrum-provider-other\n");
    let error = run(&dir, r#"! DESTDIR=other "$PACKAGE" install missing 2>&1"#);
    assert!(error.contains("run `make build` first"), "{error}");
}
