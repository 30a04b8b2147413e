//! Tests the limits and the encodings of users' files with the real binary, which may use 300 MB of memory.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::thread;

const SMALL: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, schedulable: true }
";
const VALUES: &str = "software: { web: { chart: castrum/app, valuesFiles: [input.yaml] } }";
const MANIFESTS: &str = "software: { web: { manifests: input.yaml } }";
const CHART: &str = "software: { web: { chart: ./chart } }";
const SECRET: &str = "software: { web: { chart: castrum/app, values: { image: a }, secrets: { secrets.KEY: 'file:input.yaml' } } }";
const SCRIPT: &str = "checks: { disk: { description: It has room., run: input.yaml } }";
const OBJECT: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: { name: a }\n";

struct Project(tempfile::TempDir);

impl Project {
    /// The blueprint is `SMALL` and `sections`.
    fn new(sections: &str) -> Self {
        let project = Self(tempfile::tempdir().expect("a directory"));
        project.write("cluster.yaml", format!("{SMALL}{sections}\n"));
        project.write("chart/Chart.yaml", "{ apiVersion: v2, name: web, version: 1.0.0 }");
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().expect("a parent")).expect("a directory");
        fs::write(self.path(name), content).expect("written");
    }

    /// Makes `name` a file of 10 GiB that takes no space.
    fn write_huge(&self, name: &str) {
        self.write(name, "");
        File::create(self.path(name)).and_then(|file| file.set_len(10 << 30)).expect("a sparse file");
    }

    fn shell(&self, script: &str) {
        let status = Command::new("sh").args(["-ec", script]).current_dir(self.0.path()).status();
        assert!(status.expect("sh runs").success(), "{script}");
    }

    /// Returns the exit code, and the output without line breaks. Standard input is endless.
    fn run(&self, line: &str) -> (Option<i32>, String) {
        let output = Command::new("prlimit")
            .args(["--data=300000000", "timeout", "300", env!("CARGO_BIN_EXE_castrum")])
            .args(line.split(' '))
            .current_dir(self.0.path())
            .env_clear()
            .env("HOME", self.path("home"))
            .env("PATH", format!("{}:/usr/bin:/bin", self.path("bin").display()))
            .envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")])
            // The limit would count the unused part of the allocator's arenas.
            .env("MIMALLOC_ARENA_RESERVE", "0")
            .stdin(File::open("/dev/zero").expect("a device"))
            .output()
            .expect("prlimit runs");
        let text = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
        (output.status.code(), text.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    /// The command must fail with an exit code of its own, and not by a panic, a signal or the timeout.
    #[track_caller]
    fn assert_refuses(&self, line: &str, parts: &[&str]) {
        let (code, text) = self.run(line);
        assert!(matches!(code, Some(1..=64)), "{line}: {code:?}: {text}");
        assert!(parts.iter().all(|part| text.contains(part)), "{line}: no {parts:?} in: {text}");
    }

    #[track_caller]
    fn assert_accepts(&self, line: &str) {
        let (code, text) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {text}");
    }
}

/// One megabyte that expands to five gigabytes.
fn aliases() -> String {
    format!("a: &a {}\nb:\n{}", "x".repeat(1_000_000), "- *a\n".repeat(5_000))
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Answers every request with `headers` and an endless body.
fn serve_endlessly(headers: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let request = BufReader::new(&stream).lines().map_while(Result::ok);
                request.take_while(|line| !line.is_empty()).for_each(drop);
                write!(stream, "HTTP/1.1 200 OK\r\n{headers}\r\n")?;
                io::copy(&mut io::repeat(b'#').take(1 << 40), &mut stream)
            });
        }
    });
    address
}

#[test]
fn huge_file_of_every_kind_is_refused_with_its_name_and_its_limit() {
    let host_file = "  agents: { role: agent, host: { files: [{ path: /etc/motd, source: input.yaml }] } }";
    for (sections, file, command, limit) in [
        ("", "cluster.yaml", "validate", "1024 KiB"),
        ("extends: input.yaml", "input.yaml", "validate", "1024 KiB"),
        ("", "input.yaml", "validate --var-file input.yaml", "1024 KiB"),
        (VALUES, "input.yaml", "validate", "32 MiB"),
        (MANIFESTS, "input.yaml", "validate", "64 MiB"),
        ("software: { web: { manifests: objects } }", "objects/input.yaml", "validate", "64 MiB"),
        (CHART, "chart/values.yaml", "validate", "100 MiB"),
        ("stack: { name: ./stack }", "stack/stack.yaml", "validate", "16 MiB"),
        (SCRIPT, "input.yaml", "validate", "256 KiB"),
        (host_file, "input.yaml", "validate", "128 KiB"),
        (SECRET, "input.yaml", "plan", "1 MiB"),
        ("", "input.yaml", "status --kubeconfig input.yaml", "16 MiB"),
        ("", "castrum.lock", "plan", "64 MiB"),
        ("", ".castrum/state.json", "plan", "64 MiB"),
        ("", ".castrum/keyring", "plan", "64 MiB"),
    ] {
        let project = Project::new(sections);
        project.write_huge(file);
        project.assert_refuses(command, &[file.rsplit('/').next().expect("a name"), limit]);
    }
}

#[test]
fn endless_device_and_pipe_without_a_writer_are_refused() {
    for (sections, command) in [
        (VALUES, "validate"),
        (MANIFESTS, "validate"),
        (SECRET, "plan"),
        ("", "status --kubeconfig input.yaml"),
    ] {
        let project = Project::new(sections);
        symlink("/dev/zero", project.path("input.yaml")).expect("a link");
        project.assert_refuses(command, &["input.yaml", "larger than the limit"]);

        project.shell("rm input.yaml; mkfifo input.yaml");
        project.assert_refuses(command, &["input.yaml", "no program writes"]);
    }

    Project::new("").assert_refuses("validate -f -", &["1024 KiB"]);
}

#[test]
fn aliases_count_by_their_expanded_size_wherever_they_would_be_expanded() {
    let kustomization = "software: { web: { manifests: overlay } }";
    for (sections, file) in [
        (VALUES, "input.yaml"),
        (MANIFESTS, "input.yaml"),
        (CHART, "chart/values.yaml"),
        (CHART, "chart/charts/db/values.yaml"),
        (CHART, "chart/crds/input.yaml"),
        (kustomization, "input.yaml"),
    ] {
        let project = Project::new(sections);
        project.write("overlay/kustomization.yaml", "resources: [../input.yaml]");
        project.write(file, aliases());
        project.assert_refuses("validate", &[file.trim_prefix("chart/"), "with aliases expanded"]);
    }

    let project = Project::new(CHART);
    project.write("db/values.yaml", aliases());
    project.shell("mkdir chart/charts; tar -czf chart/charts/db-1.tgz db");
    project.assert_refuses("validate", &["charts/db-1/values.yaml", "with aliases expanded"]);
}

#[test]
fn preview_of_a_pull_request_refuses_aliases_that_expand_too_far() {
    let project = Project::new(VALUES);
    project.write("input.yaml", "image: a");
    project.shell(
        "git init -q -b main; git add --all; git -c user.name=t -c user.email=t@example.org -c commit.gpgSign=false commit -qm base",
    );
    project.write("input.yaml", aliases());
    project.assert_refuses("plan --base main", &["input.yaml", "32 MiB, with aliases expanded"]);
}

#[test]
fn many_small_values_are_refused() {
    let project = Project::new(VALUES);
    project
        .write("input.yaml", format!("a: &a [{}]\nb: [{}]", "{c: d}, ".repeat(1_000), "*a, ".repeat(1_000)));
    project.assert_refuses("validate", &["input.yaml", "1048576 values"]);
}

#[test]
fn small_archive_of_a_huge_chart_is_refused() {
    let project = Project::new("software: { web: { chart: ./web.tgz } }");
    project.shell("truncate -s 101M chart/zeros; tar -cf - chart | gzip -1 >web.tgz");
    project.assert_refuses("validate", &["web.tgz", "100 MiB"]);
}

#[test]
fn endless_output_of_helm_and_sops_is_refused() {
    let project = Project::new(VALUES);
    project.assert_refuses("post-render", &["64 MiB"]);

    let ciphertext = "ENC[AES256_GCM,data:AA==,iv:AA==,tag:AA==,type:str]";
    project.write(
        "input.yaml",
        format!("image: a\nsecrets:\n  KEY: {ciphertext}\nsops:\n  mac: {ciphertext}\n"),
    );
    project.write("bin/sops", "#!/bin/sh\nexec cat /dev/zero\n");
    fs::set_permissions(project.path("bin/sops"), Permissions::from_mode(0o755)).expect("executable");
    project.assert_refuses("plan", &["input.yaml", "64 MiB"]);
}

#[test]
fn endless_download_index_and_state_are_refused() {
    let unannounced = serve_endlessly("");
    let project =
        Project::new(&format!("software: {{ web: {{ manifests: 'http://{unannounced}/all.yaml' }} }}"));
    project.assert_refuses("validate", &["`all.yaml`", "64 MiB"]);

    let announced = serve_endlessly(
        "Content-Length: 1099511627776\r\nETag: \"a\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n",
    );
    let (_, text) =
        Project::new(&format!("repositories: {{ big: 'http://{announced}' }}")).run("package search web");
    assert!(text.contains("`index.yaml` on 127.0.0.1 is larger than the limit of 200 MiB"), "{text}");

    let project =
        Project::new(&format!("state: {{ url: 's3://clusters/small', endpoint: 'http://{announced}' }}"));
    project.assert_refuses("plan", &["s3://clusters/small", "64 MiB"]);
}

#[test]
fn files_from_windows_mean_the_same() {
    let project = Project::new("");
    let software = "software:\n  web: { chart: castrum/app, valuesFiles: [values.yaml] }\n  objects: { manifests: objects.yaml }\n";
    let files = [
        (
            "cluster.yaml",
            format!(
                "{SMALL}variables: {{ city: {{}} }}\n{software}  own: {{ chart: ./chart, values: {{ a: '${{var.city}}' }} }}\n"
            ),
        ),
        ("variables.yaml", "city: Köln\n".to_owned()),
        ("values.yaml", "image: a\nenv:\n  CITY: Köln\n".to_owned()),
        ("chart/values.yaml", "a: Köln\n".to_owned()),
        ("objects.yaml", OBJECT.to_owned()),
    ];
    for (name, text) in &files {
        project.write(name, text.replace('\n', "\r\n"));
    }
    project.assert_accepts("apply --yes --var-file variables.yaml");

    let lock = fs::read_to_string(project.path("castrum.lock")).expect("a lock file");
    project.write("castrum.lock", utf16(&lock));
    for (name, text) in &files {
        project.write(name, utf16(text));
    }
    project.assert_accepts("plan --detailed-exitcode --var-file variables.yaml");
}

#[test]
fn other_encoding_is_refused_with_the_file_and_the_line() {
    for (sections, command) in
        [(VALUES, "validate"), (MANIFESTS, "validate"), (SCRIPT, "validate"), (SECRET, "plan")]
    {
        let project = Project::new(sections);
        project.write("input.yaml", b"#!/bin/sh\ncity: K\xf6ln\n");
        project.assert_refuses(command, &["input.yaml", "line 2 is not valid UTF-8"]);
    }
}

#[test]
fn validate_names_the_line_of_a_broken_manifest() {
    let project = Project::new(MANIFESTS);
    project.write("input.yaml", format!("{OBJECT}---\nmetadata:\n  name: a: b\n"));
    project.assert_refuses("validate", &["`input.yaml`: line 6 is not valid YAML"]);

    project.write("input.yaml", format!("{OBJECT}---\nkind: Secret\n"));
    project.assert_refuses("validate", &["`input.yaml`: the object at line 5 has no `apiVersion`"]);
}
