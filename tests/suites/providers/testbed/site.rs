//! A site in a testbed, with a node image that is too small to boot.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use castrum_model::names::{ClusterId, NodeName, ResourcePath, Role};
use castrum_model::os::Architecture;
use castrum_model::resource::Size;
use castrum_provider::{
    Attachments, CallTimeouts, EnsureRequest, Executable, Failure, FailureClass, Hello, ImageSource,
    ImageSpec, InventoryHost, MachineSpec, ProcessProvider, ResourceSpec, UserData,
};
use castrum_tests::testbed::Testbed;
use serde_json::{Value, json};

const SITE: &str = "lab";
const IMAGE: &str = "base";
const STACK: &str = r#"
apiVersion: castrum.stack/v2
name: idle
version: 1.0.0
description: Needs no package.
components:
  idle:
    category: networking
    description: Does nothing.
    roles: [master, agent, public-agent]
    unit: unit
    checks: [{ name: runs, description: Always passes., assert: { exec: ["true"] } }]
"#;

/// The path of a built program.
pub fn program(name: &str) -> PathBuf {
    let built = || castrum_tests::binary_path("castrum");
    std::env::var_os("CASTRUM_BIN").map_or_else(built, PathBuf::from).with_file_name(name)
}

pub struct Site {
    pub testbed: Testbed,
    provider: &'static str,
    pub settings: Value,
    pub hosts: BTreeMap<NodeName, InventoryHost>,
    pub image: ImageSource,
}

impl Site {
    pub fn new(testbed: Testbed, provider: &'static str, settings: Value) -> Self {
        // The mount keeps the test's image out of this machine's image cache. The BIOS executes the image's first bytes, and
        // random instructions can crash QEMU. These are `cli`, `hlt` and a jump back.
        let sha256 = testbed.shell(
            r"mount -t tmpfs tmpfs /var/cache
            { printf '\372\364\353\375'; head -c $((4 * 1024 * 1024 - 4)) /dev/urandom; } >image.raw
            printf 'label: gpt\nstart=2048, size=4096\n' | sfdisk --quiet image.raw
            sha256sum image.raw | cut -c1-64",
        );
        let location = testbed.dir.join("image.raw").display().to_string();
        let image = ImageSource { location, sha256: sha256.parse().expect("a digest") };
        Self { testbed, provider, settings, hosts: BTreeMap::new(), image }
    }

    /// Starts the provider's executable.
    pub async fn open(&self) -> ProcessProvider {
        let settings = serde_json::from_value(self.settings.clone()).expect("the settings are a map");
        let hello = Hello::new(ClusterId::from_bytes([7; 6]), SITE.parse().expect("a valid name"), settings);
        let hello = Hello { hosts: self.hosts.clone(), ..hello };
        let executable =
            Executable::at(self.provider, program(&format!("castrum-provider-{}", self.provider)));
        ProcessProvider::start(executable, hello, CallTimeouts::default()).await.expect("the provider starts")
    }

    pub fn image_request(&self) -> EnsureRequest {
        let source = Some(self.image.clone());
        request(IMAGE, ResourceSpec::Image(ImageSpec { source, ..ImageSpec::of_release("debian-13") }))
    }

    pub fn machine_request(&self, name: &str) -> EnsureRequest {
        let node: NodeName = name.parse().expect("a valid name");
        let spec = MachineSpec {
            architecture: Architecture::Amd64,
            host: self.hosts.get(&node).cloned(),
            node,
            role: Role::Agent,
            size: Size { cpus: 1, memory_mib: 128, disk_gib: 1 },
            disks: Vec::new(),
            zone: None,
            image: Some(IMAGE.to_owned()),
            open_ports: Vec::new(),
            existing: None,
            attached: Attachments::default(),
            settings: [].into(),
            group_settings: [].into(),
        };
        let user_data = Some(UserData::new("#cloud-config\n".to_owned()));
        EnsureRequest { user_data, ..request(name, ResourceSpec::Machine(Box::new(spec))) }
    }

    /// A blueprint with this site, and `group` as its group `nodes`.
    fn blueprint(&self, mut group: Value) -> Value {
        group["site"] = SITE.into();
        let image = json!({ "path": self.image.location, "sha256": self.image.sha256 });
        json!({
            "apiVersion": "castrum/v1",
            "name": "testbed",
            "sites": { SITE: { "provider": self.provider, "image": image, "settings": self.settings } },
            "groups": { "nodes": group },
            "stack": { "name": castrum_tests::stack::EXAMPLE_DIR },
        })
    }

    /// Writes a blueprint whose masters are `group`. Its stack needs no download. No node can join, so `apply` fails.
    pub fn declare_masters(&self, mut group: Value) {
        group["role"] = "master".into();
        let mut blueprint = self.blueprint(group);
        blueprint["stack"]["name"] = "./stack".into();
        blueprint["timeouts"] = json!({ "boot": "5s" });
        self.testbed.shell("mkdir -p stack; printf '[Service]\\nExecStart=/bin/true\\n' >stack/unit");
        std::fs::write(self.testbed.dir.join("stack/stack.yaml"), STACK).expect("a stack");
        std::fs::write(self.testbed.dir.join("cluster.yaml"), format!("{blueprint:#}")).expect("a blueprint");
    }

    /// `castrum` in the testbed's directory. Programs in its subdirectory `bin` hide those of the system.
    fn castrum(&self, arguments: &str) -> Command {
        let dir = &self.testbed.dir;
        let mut command = Command::new(program("castrum"));
        let path = format!("{}/bin:{}", dir.display(), std::env::var("PATH").expect("a search path"));
        command
            .args(arguments.split(' '))
            .current_dir(dir)
            .env("PATH", path)
            .env("XDG_CACHE_HOME", "/var/cache");
        command
    }

    /// Runs `castrum`, and asserts its exit code and that its standard error contains all `phrases`.
    #[track_caller]
    pub fn assert_exits(&self, arguments: &str, code: i32, phrases: &[&str]) {
        let output = self.castrum(arguments).output().expect("`castrum` starts");
        let printed = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{printed}");
        for phrase in phrases {
            assert!(printed.contains(phrase), "{phrase:?} is missing in\n{printed}");
        }
    }

    /// Kills `castrum apply` when a machine reaches `stage`, and asserts that the provider and dnsmasq exit too.
    pub fn kill_apply_at(&self, stage: &str) {
        let mut apply =
            self.castrum("apply --yes -o json").stdout(Stdio::piped()).spawn().expect("`castrum` starts");
        let mut lines = BufReader::new(apply.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        let reached = lines.any(|line| {
            println!("{line}");
            serde_json::from_str::<Value>(&line).is_ok_and(|event| event["stage"] == stage)
        });
        apply.kill().and_then(|()| apply.wait()).expect("`castrum` is killed");
        assert!(reached, "no machine reached stage `{stage}`");
        // The kernel truncates process names.
        self.testbed.shell(
            "timeout 30 sh -c 'while pgrep -x castrum-provide || pgrep -x dnsmasq; do sleep 0.1; done'",
        );
    }

    /// Runs `castrum provider check` with these further arguments.
    pub fn assert_conforms(&self, arguments: &[&str]) {
        let mut group = json!({ "role": "master", "count": 3 });
        if !self.hosts.is_empty() {
            group = json!({ "role": "agent", "machines": self.hosts.values().collect::<Vec<_>>() });
        }
        let mut blueprint = self.blueprint(group);
        if !self.hosts.is_empty() {
            // A valid blueprint has a master. The suite ignores other sites.
            let settings =
                json!({ "bridge": "br1", "cidr": "10.80.0.0/24", "addresses": "10.80.0.10-10.80.0.19" });
            blueprint["sites"]["other"] = json!({ "provider": "libvirt", "settings": settings });
            blueprint["groups"]["masters"] = json!({ "role": "master", "site": "other", "count": 1 });
        }
        let path = self.testbed.dir.join("cluster.yaml");
        std::fs::write(&path, format!("{blueprint:#}")).expect("a blueprint");
        let mut check = Command::new(program("castrum"));
        check.args(["provider", "check", self.provider, "--yes", "--site", SITE, "--file"]).arg(path);
        assert!(check.args(arguments).status().expect("`castrum` starts").success());
    }
}

pub fn request(name: &str, spec: ResourceSpec) -> EnsureRequest {
    let path =
        ResourcePath { site: SITE.parse().expect("a valid name"), kind: spec.kind(), name: name.to_owned() };
    EnsureRequest { path, spec, user_data: None }
}

/// Asserts that the call failed with `class`, with a hint, and with a message that contains all `phrases`.
#[track_caller]
pub fn assert_fails<T>(result: Result<T, Failure>, class: FailureClass, phrases: &[&str]) {
    let Err(failure) = result else { panic!("the call succeeded; expected a failure with {phrases:?}") };
    println!("{failure}");
    let is_explained =
        failure.hint.is_some() && phrases.iter().all(|phrase| failure.message.contains(phrase));
    assert!(failure.class == class && is_explained, "expected {class:?} with {phrases:?}: {failure:#?}");
}
