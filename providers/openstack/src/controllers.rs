//! Keeps the security groups that Kubernetes' cloud controller manager adds to the machines' ports.
//!
//! With `manage-security-groups`, it creates one group per Service, which lets Octavia reach the node ports. See
//! `pkg/openstack/loadbalancer_sg.go` in <https://github.com/kubernetes/cloud-provider-openstack>.

use std::collections::BTreeSet;

use castrum_kit::json::overlay;
use castrum_provider::Failure;
use serde_json::json;

use crate::account::OpenStack;
use crate::model::Port;
use crate::types::{Object, Type};

const GROUP_PREFIX: &str = "lb-sg-";
/// Castrum puts a port into one group for all nodes and one for its role.
const OWN_GROUP_COUNT: usize = 2;

impl OpenStack {
    /// The ids of the controller's security groups.
    async fn controller_groups(&self) -> Result<BTreeSet<String>, Failure> {
        let login = self.session.login().await?;
        let mut groups = self.query(Type::SecurityGroup, &[("project_id", &login.project)]).await?;
        groups.retain(|group| group.name.starts_with(GROUP_PREFIX));
        Ok(groups.into_iter().map(|group| group.id).collect())
    }

    /// The ids of the controller's security groups that a port is in now.
    pub async fn controller_groups_of(&self, port: &str) -> Result<BTreeSet<String>, Failure> {
        let Some(port) = self.query(Type::Port, &[("id", port)]).await?.pop() else {
            return Ok(BTreeSet::new());
        };
        let groups = self.controller_groups().await?;
        Ok(&port.parse::<Port>()?.security_groups & &groups)
    }

    /// Removes the controller's groups from listed ports, so that they do not count as drift.
    pub async fn hide_controller_groups(&self, ports: &mut [Object]) -> Result<(), Failure> {
        let parsed: Vec<Port> = ports.iter().map(Object::parse).collect::<Result<_, _>>()?;
        if parsed.iter().all(|port| port.security_groups.len() <= OWN_GROUP_COUNT) {
            return Ok(());
        }

        let hidden = self.controller_groups().await?;
        for (port, Port { security_groups, .. }) in ports.iter_mut().zip(parsed) {
            port.body = overlay(port.body.take(), &json!({ "security_groups": &security_groups - &hidden }));
        }
        Ok(())
    }
}
