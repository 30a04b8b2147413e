//! Cloud-init on real nodes accepts the user data that Castrum generates.

use std::fs;

use castrum_config::user_data::{BootDisk, UserDataInputs, user_data};
use castrum_model::boot::{BOOT_FILE, BootConfig};
use castrum_model::trust::JoinToken;

use crate::world::TestCluster;

/// Validates against cloud-init's schema: the user data of one node per group, and the variant with disks
/// that AWS machines get.
pub fn assert_user_data_is_valid(world: &TestCluster) {
    let mut nodes: Vec<String> = world.machines().into_keys().collect();
    let group = |node: &mut String| node.rsplit_once('-').map(|(group, _)| group.to_owned());
    nodes.dedup_by_key(group);
    for node in &nodes {
        // `exec` fails the test if a command exits with an error.
        world.exec(node, "cloud-init schema --system");
        let log = world.exec(node, "cat /var/log/cloud-init.log");
        assert!(!log.contains("Invalid cloud-config"), "cloud-init warned about the user data of {node}");
        assert!(
            log.contains("Skipping module named locale"),
            "locale generation slows down the boot of {node}"
        );
    }

    let node = &nodes[0];
    // The timer itself does not start, because these nodes have no disks.
    world.exec(node, "systemctl is-enabled grow-disks.timer && systemctl start grow-disks.service");
    world.exec(node, "systemd-analyze verify /etc/systemd/system/grow-disks.timer");
    world.exec(node, "grep -F '\"errors\": []' /var/lib/cloud/data/result.json");
    let boot: BootConfig =
        serde_json::from_str(&world.exec(node, &format!("cat {BOOT_FILE}"))).expect("JSON");
    let with_disks = user_data(&UserDataInputs {
        node: &boot.node,
        authorized_keys: world.trust().logins(),
        extra: None,
        token: &JoinToken::parse(&"ab".repeat(32)).expect("a token"),
        disks: vec![BootDisk { volume: "vol-0a1b2c".to_owned(), mount: "/srv/data".to_owned() }],
        boot_config: Some(&boot),
    });
    fs::write(world.root(node).join("run/with-disks"), with_disks).expect("the file is written");
    world.exec(node, "cloud-init schema --config-file /run/with-disks && rm /run/with-disks");
}
