//! Tests what `cargo install --git URL castrum` installs, and the errors that name that command.
//!
//! The real build takes minutes, so Cargo installs a package with the same programs and build script, but without code.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

const CLI_DIR: &str = env!("CARGO_MANIFEST_DIR");

fn stdout(command: &mut Command) -> String {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The targets of the workspace's package `name`, as Cargo reports them.
fn targets(name: &str) -> Vec<Value> {
    let json = stdout(
        Command::new(env!("CARGO"))
            .args(["metadata", "--no-deps", "--format-version=1"])
            .current_dir(CLI_DIR),
    );
    let metadata: Value = serde_json::from_str(&json).expect("JSON");
    let packages = metadata["packages"].as_array().expect("a list");
    let package = packages.iter().find(|package| package["name"] == name).expect("the package exists");
    package["targets"].as_array().expect("a list").clone()
}

fn write_empty_package(repository: &Path, name: &str) {
    let dir = repository.join(name);
    fs::create_dir_all(dir.join("src/bin")).expect("a directory");
    let manifest = format!("[package]\nname = \"{name}\"\nversion = \"1.0.0\"\nedition = \"2024\"\n");
    fs::write(dir.join("Cargo.toml"), manifest).expect("a manifest");

    for target in targets(name) {
        let text = |key: &str| target[key].as_str().expect("a string");
        if target["kind"][0] == "bin" {
            fs::write(dir.join(format!("src/bin/{}.rs", text("name"))), "fn main() {}").expect("a program");
        } else if target["kind"][0] == "custom-build" {
            fs::copy(text("src_path"), dir.join("build.rs")).expect("the build script");
        }
    }
}

/// A directory with a Git repository in `source`, and the programs that Cargo has installed from it in `root`.
struct Installed {
    _temporary: TempDir,
    dir: PathBuf,
}

impl Installed {
    fn new(packages: &[&str]) -> Self {
        let temporary = TempDir::new().expect("a directory");
        let dir = temporary.path().canonicalize().expect("it exists");
        for package in packages {
            write_empty_package(&dir.join("source"), package);
        }

        let script = r#"git -C source init --quiet --initial-branch stable && git -C source add .
            git -C source -c user.name=a -c user.email=a@example.org commit --quiet --message a
            "$0" install --git "file://$PWD/source" --branch stable --root root --debug "$@""#;
        let mut shell = Command::new("sh");
        shell.args(["-ec", script, env!("CARGO")]).args(packages).current_dir(&dir).env_clear();
        shell.envs(
            std::env::vars_os()
                .filter(|(name, _)| name == "PATH" || name.to_string_lossy().starts_with("RUSTUP_")),
        );
        stdout(shell.env("CARGO_HOME", dir.join("cargo")));
        Self { _temporary: temporary, dir }
    }

    fn program(&self, name: &str) -> PathBuf {
        self.dir.join("root/bin").join(name)
    }

    /// Puts the real CLI in the place of the empty one.
    fn with_cli(self) -> Self {
        let built = env!("CARGO_BIN_EXE_castrum");
        let installed = self.program("castrum");
        fs::remove_file(&installed).expect("Cargo has installed it");
        fs::hard_link(built, &installed).or_else(|_| fs::copy(built, &installed).map(drop)).expect("a copy");
        self
    }

    /// The error of `castrum plan` for a blueprint with these lines.
    fn plan_error(&self, lines: &str) -> String {
        let stack = format!("stack: {{ name: {CLI_DIR}/../../blueprints/examples/stack }}");
        let blueprint = format!("apiVersion: castrum/v1\nname: small\n{stack}\n{lines}");
        fs::write(self.dir.join("cluster.yaml"), blueprint).expect("a blueprint");

        let mut castrum = Command::new(self.program("castrum"));
        castrum.arg("plan").current_dir(&self.dir).env_clear().env("HOME", &self.dir).env("PATH", &self.dir);
        let output = castrum.output().expect("castrum runs");
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

#[test]
fn one_package_has_the_cli_the_local_provider_and_static_programs_for_nodes() {
    let installed = Installed::new(&["castrum"]);
    assert!(installed.program("castrum").is_file() && installed.program("castrum-provider-local").is_file());

    for name in ["castrum-agent", "castrum-kube"] {
        assert_is_static(&installed.program(name));
    }
}

#[test]
fn programs_for_nodes_are_static_in_their_own_packages() {
    let names = ["castrum-agent", "castrum-imager", "castrum-kube"];
    let installed = Installed::new(&names);
    for name in names {
        assert_is_static(&installed.program(name));
    }
}

fn assert_is_static(program: &Path) {
    let headers = stdout(Command::new("readelf").args(["--program-headers", "--dynamic"]).arg(program));
    assert!(!headers.contains("INTERP") && !headers.contains("NEEDED"), "{}: {headers}", program.display());
    stdout(&mut Command::new(program));
}

/// Otherwise the tests would run code that the programs of `castrum` lack.
#[test]
fn shared_programs_only_call_their_library() {
    for name in ["castrum-agent", "castrum-kube", "castrum-provider-local"] {
        let program = targets(name).into_iter().find(|target| target["kind"][0] == "bin").expect("a program");
        let source = fs::read_to_string(program["src_path"].as_str().expect("a path")).unwrap();
        let code: Vec<_> =
            source.lines().filter(|line| !line.is_empty() && !line.starts_with("//")).collect();

        let call = format!("    {}::main()", name.replace('-', "_"));
        assert_eq!(code, ["fn main() -> std::process::ExitCode {", &call, "}"]);
    }
}

#[test]
fn missing_provider_prints_the_whole_command() {
    let installed = Installed::new(&["castrum", "castrum-provider-gcp"]).with_cli();
    let blueprint = "sites: { cloud: { provider: aws } }\ngroups: { masters: { role: master } }\n";
    let dir = installed.dir.display();

    let error = installed.plan_error(blueprint);
    let packages = "castrum castrum-provider-gcp castrum-provider-aws";
    let command = format!(
        "`cargo install --locked --git file://{dir}/source --branch stable --root {dir}/root {packages}`"
    );
    assert!(error.contains(&command), "{error}");

    let records = installed.dir.join("root/.crates2.json");
    let with_login = fs::read_to_string(&records).unwrap().replace("file://", "https://me:token@git.test");
    fs::write(&records, with_login).unwrap();
    let error = installed.plan_error(blueprint);
    assert!(error.contains(&format!("--git https://git.test{dir}/source ")), "{error}");

    fs::remove_file(records).unwrap();
    let error = installed.plan_error(blueprint);
    assert!(
        error.contains("`cargo install --locked --git URL castrum castrum-provider-aws`, where URL is"),
        "{error}"
    );
}

#[test]
fn missing_programs_for_another_architecture_are_built_from_the_installed_commit() {
    let installed = Installed::new(&["castrum"]).with_cli();
    let commit =
        stdout(Command::new("git").args(["rev-parse", "HEAD"]).current_dir(installed.dir.join("source")));
    let other = if cfg!(target_arch = "aarch64") { "amd64" } else { "arm64" };

    let error = installed.plan_error(&format!(
        "sites: {{ here: {{ provider: ssh }} }}\n\
         groups: {{ masters: {{ role: master, architecture: {other}, machines: [{{ address: 127.0.0.1, port: 1 }}] }} }}\n"
    ));
    for part in [
        &format!("--rev {} ", commit.trim()),
        "castrum-agent castrum-kube`",
        &format!("`castrum-kube-{other}`"),
    ] {
        assert!(error.contains(part), "{error}");
    }
}
