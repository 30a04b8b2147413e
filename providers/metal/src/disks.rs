//! Chooses a host's root disk, and decides whether the provider may overwrite it.

use std::fmt::Write as _;

use castrum_imager::{Contents, Disk, required_disk_bytes};
use castrum_model::names::ClusterId;
use castrum_provider::Failure;

use crate::settings::{DiskHints, Host};

const GIB: u64 = 1 << 30;

/// What the host's record says about a disk.
#[derive(Debug, Clone, Copy)]
pub struct Ownership<'a> {
    pub cluster: &'a ClusterId,
    /// The disk that the cluster last wrote to.
    pub disk: Option<&'a Disk>,
    /// Whether that write was not completed, so that the contents prove nothing.
    pub unfinished: bool,
}

impl Ownership<'_> {
    fn is_recorded(&self, disk: &Disk) -> bool {
        self.disk.is_some_and(|recorded| {
            let has_id = disk.serial.is_some() || disk.wwn.is_some();
            let same_slot = recorded.path == disk.path && (disk.path.is_some() || recorded.name == disk.name);
            recorded.size_bytes == disk.size_bytes
                && recorded.serial == disk.serial
                && recorded.wwn == disk.wwn
                && (has_id || same_slot)
        })
    }

    /// The record alone is not enough: someone may have installed another system since the host was released.
    fn may_overwrite(&self, disk: &Disk) -> bool {
        match &disk.contents {
            Contents::Empty => true,
            Contents::Node { cluster } if *cluster == self.cluster.to_string() => self.is_recorded(disk),
            _ => self.unfinished && self.is_recorded(disk),
        }
    }
}

/// The disk on which to install an image of `image_bytes`.
pub fn root_disk<'a>(
    host: &Host,
    disks: &'a [Disk],
    image_bytes: u64,
    ownership: Ownership<'_>,
) -> Result<&'a Disk, Failure> {
    let hints = &host.root_disk;
    let matching: Vec<&Disk> = disks.iter().filter(|disk| matches(hints, disk)).collect();
    let [disk] = matching[..] else {
        let count = matching.len();
        let all = list(disks);
        let message = if *hints == DiskHints::default() {
            format!("the host has {count} fixed disks instead of one; disks: {all}")
        } else {
            format!("`rootDisk` matches {count} disks instead of one; disks: {all}")
        };
        return Err(invalid(message, "select one disk with `rootDisk`, for example by its `serial`"));
    };

    let name = describe(disk);
    let required = required_disk_bytes(image_bytes);
    if disk.size_bytes < required {
        let message = format!("the disk {name} is too small: the image needs {}", size(required));
        return Err(invalid(message, "select a larger disk with `rootDisk`"));
    }
    if !host.overwrite_disk && !ownership.may_overwrite(disk) {
        let message = format!("the disk {name} is not empty: it holds {}", disk.contents);
        return Err(Failure::not_owned(message).with_hint(
            "select another disk with `rootDisk`, or set `overwriteDisk: true` on the host to destroy the data",
        ));
    }

    // The firmware might boot the other disk, and cloud-init might read its seed.
    let is_other_node =
        |other: &&Disk| other.name != disk.name && matches!(other.contents, Contents::Node { .. });
    if let Some(other) = disks.iter().find(is_other_node) {
        let message = format!("a second disk, {}, holds {}", describe(other), other.contents);
        return Err(invalid(message, "select that disk with `rootDisk`, or wipe it"));
    }
    Ok(disk)
}

/// The disk that the cluster installed, if it still holds no one else's data.
pub fn disk_to_erase<'a>(disks: &'a [Disk], ownership: Ownership<'_>) -> Result<&'a Disk, Failure> {
    let recorded: Vec<&Disk> = disks.iter().filter(|disk| ownership.is_recorded(disk)).collect();
    let message = match recorded[..] {
        [disk] if ownership.may_overwrite(disk) => return Ok(disk),
        [disk] => format!("the root disk {} now holds {}", describe(disk), disk.contents),
        _ => format!("the node's root disk cannot be identified; disks: {}", list(disks)),
    };
    Err(Failure::not_owned(message)
        .with_hint("set `eraseOnDestroy: false` to release the host without erasing"))
}

pub fn matches(hints: &DiskHints, disk: &Disk) -> bool {
    let agrees = |hint: Option<&str>, value: Option<&str>| {
        hint.is_none_or(|hint| value.is_some_and(|value| value.eq_ignore_ascii_case(hint)))
    };
    let path = hints.path.as_deref().map(|path| path.trim_start_matches("/dev/disk/by-path/"));
    let is_named = hints.serial.is_some() || hints.wwn.is_some() || path.is_some();
    (is_named || !disk.removable)
        && agrees(hints.serial.as_deref(), disk.serial.as_deref())
        && agrees(hints.wwn.as_deref(), disk.wwn.as_deref())
        && agrees(hints.model.as_deref(), disk.model.as_deref())
        && agrees(path, disk.path.as_deref())
        && hints.min_size_gib.is_none_or(|gib| disk.size_bytes >= gib.saturating_mul(GIB))
        && hints.rotational.is_none_or(|rotational| rotational == disk.rotational)
}

fn invalid(message: String, hint: &str) -> Failure {
    Failure::invalid(message).with_hint(hint)
}

fn size(bytes: u64) -> String {
    if bytes < 10 * GIB { format!("{} MiB", bytes >> 20) } else { format!("{} GiB", bytes >> 30) }
}

/// The disk's name with every property that a hint can select.
pub fn describe(disk: &Disk) -> String {
    let mut text = format!("{} ({}", disk.name, size(disk.size_bytes));
    for (name, value) in
        [("serial", &disk.serial), ("wwn", &disk.wwn), ("model", &disk.model), ("path", &disk.path)]
    {
        if let Some(value) = value {
            let _ = write!(text, ", {name} `{value}`");
        }
    }
    for (name, applies) in [("rotational", disk.rotational), ("removable", disk.removable)] {
        if applies {
            let _ = write!(text, ", {name}");
        }
    }
    text + ")"
}

fn list(disks: &[Disk]) -> String {
    if disks.is_empty() {
        "none".to_owned()
    } else {
        disks.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use castrum_provider::FailureClass;
    use serde_json::{Value, json};

    use super::*;
    use crate::settings::tests::host;

    fn cluster() -> ClusterId {
        ClusterId::from_bytes([1; 6])
    }

    fn disk(serial: &str, gib: u64) -> Disk {
        Disk {
            name: format!("sd{serial}"),
            serial: Some(serial.to_owned()),
            size_bytes: gib * GIB,
            ..Disk::default()
        }
    }

    fn choose(settings: &Value, disks: &[Disk]) -> Result<String, Failure> {
        let ownership = Ownership { cluster: &cluster(), disk: None, unfinished: false };
        root_disk(&host(settings), disks, 2 * GIB, ownership).map(|disk| disk.name.clone())
    }

    #[test]
    fn hints_must_match_exactly_one_disk() {
        let disks = [disk("a", 100), disk("b", 200), Disk { removable: true, ..disk("c", 300) }];
        assert_eq!(choose(&json!({ "rootDisk": { "minSizeGiB": 150 } }), &disks).unwrap(), "sdb");
        assert_eq!(choose(&json!({ "rootDisk": { "serial": "c" } }), &disks).unwrap(), "sdc");
        assert_eq!(choose(&json!({}), &disks[1..]).unwrap(), "sdb");
        for settings in
            [json!({}), json!({ "rootDisk": { "rotational": false } }), json!({ "rootDisk": { "wwn": "x" } })]
        {
            let message = choose(&settings, &disks).unwrap_err().message;
            assert!(message.contains("sda (100 GiB, serial `a`), sdb"), "{message}");
        }
    }

    #[test]
    fn small_disk_is_refused() {
        assert!(choose(&json!({}), &[disk("a", 2)]).unwrap_err().message.contains("too small"));
    }

    #[test]
    fn disk_with_data_needs_overwrite_disk() {
        let used = [Disk { contents: Contents::Other { description: "data".to_owned() }, ..disk("a", 9) }];
        assert_eq!(choose(&json!({}), &used).unwrap_err().class, FailureClass::NotOwned);
        assert!(choose(&json!({ "overwriteDisk": true }), &used).is_ok());
    }

    #[test]
    fn record_and_contents_must_both_show_ownership() {
        let cluster = cluster();
        let recorded = disk("a", 9);
        let ours = Contents::Node { cluster: cluster.to_string() };
        let foreign = Contents::Other { description: "data".to_owned() };
        let allowed = |serial: &str, contents: &Contents, unfinished: bool| {
            let disks = [Disk { contents: contents.clone(), ..disk(serial, 9) }];
            let ownership = Ownership { cluster: &cluster, disk: Some(&recorded), unfinished };
            let installs = root_disk(&host(&json!({})), &disks, GIB, ownership).is_ok();
            assert_eq!(disk_to_erase(&disks, ownership).is_ok(), installs);
            installs
        };
        assert!(allowed("a", &ours, false));
        assert!(allowed("a", &foreign, true));
        assert!(!allowed("a", &foreign, false));
        assert!(!allowed("a", &Contents::Node { cluster: "another".to_owned() }, false));
        assert!(!allowed("b", &ours, true));
    }
}
