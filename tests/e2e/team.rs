//! A cluster whose state lies in a bucket: after a disaster it takes the blueprint, the credentials and the passphrase, and
//! nothing else of the machine that made it.

#[path = "../../installer/cli/tests/state/peer.rs"]
mod peer;

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use crate::world::{APPLY, Ran, Running, World};
use peer::Peer;

const PAIR: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 1)];
const DOCKER: &str = "/opt/castrum/active/docker/store/usr/bin/docker";
const ETCDCTL: &str = "ETCDCTL_API=3 /opt/castrum/active/etcd/store/usr/bin/etcdctl \
     --cacert /var/lib/castrum/pki/ca.crt --cert /var/lib/castrum/pki/node.crt --key /var/lib/castrum/pki/node.key \
     --endpoints https://127.0.0.1:2379";

/// Somebody at a machine of their own.
struct Person<'a> {
    world: &'a World,
    folder: PathBuf,
}

impl<'a> Person<'a> {
    /// With a checkout of the blueprint in `folder`, and nothing beside it.
    fn at(world: &'a World, folder: PathBuf) -> Self {
        if folder != world.dir() {
            fs::create_dir(&folder).expect("a folder");
            fs::copy(world.blueprint(), folder.join("cluster.yaml")).expect("copied");
        }
        Self { world, folder }
    }

    fn begin(&self, words: &[&str]) -> Running {
        let mut command = self.world.castrum_in(&self.folder);
        command
            .args(words)
            .env("XDG_CONFIG_HOME", self.folder.join("config"))
            .env("AWS_ACCESS_KEY_ID", "somebody")
            .env("AWS_SECRET_ACCESS_KEY", "whatever")
            .env("CASTRUM_KEYRING_PASSPHRASE", "of the whole team");
        Running::start(command, &self.folder)
    }

    /// Runs a command that must end with `code`.
    #[track_caller]
    fn run(&self, code: i32, words: &[&str]) -> Ran {
        let ran = self.begin(words).wait(APPLY);
        assert_eq!(ran.code, code, "{words:?}: {}", ran.tail());
        ran
    }

    /// The names of all backups that count, by component.
    fn backups(&self) -> Vec<String> {
        let listed: Value =
            serde_json::from_str(&self.run(0, &["backup", "list", "-o", "json"]).stdout).expect("JSON");
        let items = listed["items"].as_array().expect("a list");
        items.iter().map(|item| item["name"].as_str().expect("a name").to_owned()).collect()
    }
}

/// How many pieces of backups lie in the bucket; all are sealed.
fn pieces(peer: &Peer) -> usize {
    let stored = peer.dump();
    assert!(stored.values().all(|text| !text.contains("tenth")), "it is in the clear");
    stored.keys().filter(|name| name.contains("/backup/") && !name.ends_with("/whole")).count()
}

#[test]
fn who_has_the_blueprint_and_nothing_else_brings_back_what_was_lost() {
    let peer = Peer::start();
    let place =
        format!("url: \"s3://clusters/small\", endpoint: \"http://127.0.0.1:{}\", lease: 6s", peer.port);
    let world = World::new("team", PAIR, &format!("state: {{ {place} }}\n"));
    let ada = Person::at(&world, world.dir().to_owned());
    ada.run(0, &["apply", "--yes"]);
    world.inside("masters-1", &format!("{ETCDCTL} put legion tenth"));
    world.inside("masters-1", &format!("{DOCKER} config create motto /etc/hostname"));

    // Killed when the first piece has been taken: that counts for nothing, and the next backup clears it away.
    peer.ask("rule?part=/backup/&do=after");
    let cut_off = ada.begin(&["backup"]);
    peer.wait_for_one_kept_back();
    cut_off.kill();
    peer.ask("open");
    assert_eq!((pieces(&peer), ada.backups()), (1, vec![]));
    ada.run(0, &["backup"]);
    let backups = ada.backups();
    assert_eq!((pieces(&peer), backups.len()), (2, 2), "{backups:?}");

    world.lose(&["masters-1"]);
    let ben = Person::at(&world, world.dir().join("ben"));
    assert_eq!(ben.backups(), backups);
    ben.run(24, &["apply", "--yes"]);
    let restored = ben.run(0, &["restore", &backups[0], &backups[1], "--yes"]);
    eprintln!("restored from the bucket after {:?}", restored.took);
    let legion = world.inside("masters-1", &format!("{ETCDCTL} get --print-value-only legion"));
    assert_eq!(legion.trim(), "tenth");
    assert!(world.inside("masters-1", &format!("{DOCKER} config ls")).contains("motto"));
    ben.run(0, &["plan", "--detailed-exitcode"]);
    assert!(peer.head()["lease"].is_null(), "given back");
    ben.run(0, &["destroy", "--yes"]);
}
