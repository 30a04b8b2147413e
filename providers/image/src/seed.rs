//! The seed of cloud-init's `NoCloud` data source: a file system with the label `CIDATA`.

use castrum_provider::{Failure, UserData};
use serde_json::{Value, json};

use crate::fat;

/// Runs before the user data's commands. Nodes must be able to resolve their own addresses, and unlike a cloud, a private
/// network rarely has PTR records.
const VENDOR_DATA: &str = r#"#!/bin/sh
for address in $(hostname -I); do
    grep -q "^$address " /etc/hosts || echo "$address $(hostname)" >> /etc/hosts
done
"#;

/// Everything that cloud-init needs for a machine's first boot.
#[derive(Debug)]
pub struct Seed<'a> {
    /// Cloud-init runs the user data once per instance ID.
    pub instance_id: &'a str,
    pub hostname: &'a str,
    /// `None` boots a machine without any login.
    pub user_data: Option<&'a UserData>,
    /// A network configuration in cloud-init's version 2 format.
    pub network_config: Value,
}

impl Seed<'_> {
    /// The size of [`Seed::to_volume`] in bytes.
    pub const VOLUME_BYTES: usize = 1 << 20;

    /// Returns a FAT file system to attach as a disk or write to a partition. It contains the join token.
    pub fn to_volume(&self) -> Result<Vec<u8>, Failure> {
        let meta_data =
            json!({ "instance-id": self.instance_id, "local-hostname": self.hostname }).to_string();
        let network_config = self.network_config.to_string();
        let files = [
            ("meta-data", meta_data.as_bytes()),
            ("network-config", network_config.as_bytes()),
            ("user-data", self.user_data.map_or("", UserData::expose).as_bytes()),
            ("vendor-data", VENDOR_DATA.as_bytes()),
        ];
        fat::volume(*b"CIDATA     ", Self::VOLUME_BYTES, &files)
            .map_err(|error| Failure::invalid(format!("failed to create the cloud-init seed: {error}")))
    }
}
