//! Offline bundles. No test here has a network, or anything in its cache.

use std::fs;
use std::process::Output;

use castrum_artifacts::Cache;
use castrum_model::names::Digest;
use castrum_tests::cloud::castrum;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{Sample, assert_contains, stdout_of};

const REFUSED: i32 = 24;
const NODE_PROGRAMS: [&str; 2] = ["castrum-agent", "castrum-kube"];
/// Writes the tar archive again in the only form that Castrum accepts, with the edited `index.json` and a new signature.
const REPACK: &str = r#"
ssh-keygen -q -Y sign -f release-key -n castrum-bundle index.json
python3 - <<'END'
import tarfile
with tarfile.open("cluster.bundle") as old:
    entries = [(entry.name, old.extractfile(entry).read()) for entry in old]
original = open("cluster.bundle", "rb").read()[:512]
with open("cluster.bundle", "wb") as new:
    for name, content in entries:
        if name.startswith("index"):
            content = open(name, "rb").read()
        header = bytearray(original)
        header[0:100] = name.encode().ljust(100, b"\0")
        header[124:136] = b"%011o\0" % len(content)
        header[148:156] = b" " * 8
        header[148:156] = b"%07o\0" % sum(header)
        new.write(header + content + bytes(-len(content) % 512))
    new.write(bytes(1024))
END
"#;

impl Sample {
    fn index(&self) -> Value {
        serde_json::from_str(&self.shell("tar -xOf cluster.bundle index.json")).expect("JSON")
    }

    fn edit_index(&self, field: &str, value: Value) {
        let mut index = self.index();
        index[field] = value;
        fs::write(self.path("index.json"), index.to_string()).expect("the file is written");
        self.shell(REPACK);
    }

    /// Installs `castrum` in `bin/`, beside stand-ins for the nodes' `programs`.
    fn install(&self, programs: &[&str]) {
        // The CLI would resolve a symbolic link, and find the real programs.
        let cli = castrum().display().to_string();
        self.shell(&format!("rm -rf bin; mkdir bin; ln '{cli}' bin/castrum || cp '{cli}' bin/castrum"));
        for program in programs {
            fs::write(self.path("bin").join(program), format!("installed {program}"))
                .expect("the file is written");
        }
    }

    fn run_installed(&self, arguments: &str) -> Output {
        self.command(&self.path("bin/castrum")).args(arguments.split(' ')).output().expect("`castrum` runs")
    }

    fn has_cached(&self, content: &str) -> bool {
        let cache = Cache::open(self.path(".cache/castrum")).expect("a cache");
        cache.blob(&Digest::of(content.as_bytes())).is_some()
    }
}

#[track_caller]
fn assert_fails(ran: &Output, expected: &[&str]) {
    let stderr = String::from_utf8_lossy(&ran.stderr);
    assert!(!ran.status.success() && expected.iter().all(|text| stderr.contains(text)), "{stderr}");
}

#[test]
fn bundle_stays_intact_and_covers_its_blueprint() {
    for sample in Sample::each("offline") {
        let listing: Value =
            serde_json::from_str(&sample.run("bundle inspect cluster.bundle -o json")).expect("JSON");
        let stored = sample.index();
        for part in ["stack", "agent", "components", "blobs"] {
            assert_contains(&listing["index"][part], &stored[part], part);
        }

        sample.install(&NODE_PROGRAMS);
        stdout_of(&sample.run_installed("plan --bundle cluster.bundle"));
    }
}

#[test]
fn bundle_of_another_version_gives_its_packages_but_not_its_programs() {
    for sample in Sample::each("offline") {
        sample.edit_index("castrum_version", json!("0.0.1"));
        sample.install(&[]);
        let without_programs = sample.run_installed("plan --bundle cluster.bundle");
        assert_fails(
            &without_programs,
            &["`castrum-agent` was not found", "Castrum 0.0.1 created the bundle"],
        );

        sample.install(&NODE_PROGRAMS);
        stdout_of(&sample.run_installed("plan --bundle cluster.bundle"));
        assert!(sample.has_cached("installed castrum-agent") && sample.has_cached("installed castrum-kube"));

        sample.shell("sed -i 's/sha256: ..../sha256: abcd/' stack/page/component.yaml");
        assert_fails(
            &sample.run_installed("plan --bundle cluster.bundle"),
            &["does not hold the component `page`"],
        );
    }
}

#[test]
fn bundle_of_a_newer_format_is_refused() {
    for sample in Sample::each("offline") {
        sample.edit_index("format_version", json!(1000));
        sample.install(&NODE_PROGRAMS);

        for command in ["bundle inspect cluster.bundle", "plan --bundle cluster.bundle"] {
            let ran = sample.run_installed(command);
            assert_fails(&ran, &["format 1000", "upgrade Castrum"]);
            assert_eq!(ran.status.code(), Some(REFUSED));
        }
    }
}

#[test]
fn bundled_helm_stands_in_until_the_cache_has_the_build_of_this_version() {
    for sample in Sample::each("offline") {
        let bundled =
            Digest::deserialize(&sample.index()["agent"]["digest"]).expect("the digest of any blob");
        sample.edit_index("helm", json!(bundled));
        sample.install(&NODE_PROGRAMS);
        stdout_of(&sample.run_installed("plan --bundle cluster.bundle"));

        let cache = Cache::open(sample.path(".cache/castrum")).expect("a cache");
        let own = castrum_software::helm::package().sha256;
        assert_eq!(cache.substitute(&own), Some(bundled));

        fs::write(cache.blob_path(&own), "the package").expect("the file is written");
        assert_eq!(cache.substitute(&own), None);
    }
}
