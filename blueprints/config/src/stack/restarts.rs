//! The changes outside a component's own files that restart its unit.

use serde::{Deserialize, Serialize};

use super::Component;

/// The inputs that a process reads from its node, and only when it starts. A change of one restarts the unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct RestartTriggers {
    /// The files in `{{pki}}`. Defaults to `true`, so that no process keeps an expired certificate by omission. With
    /// `false`, only scripts should read them. A component with `credentials` restarts in either case.
    pub node_certificate: bool,
    /// The resolvers of `host.dns`. Container runtimes restart in either case.
    pub dns: bool,
    /// The lowest `host.mtu`. The component adapts to it, so it may be below `requirements.mtu`.
    pub mtu: bool,
}

impl RestartTriggers {
    pub(super) const NONE: Self = Self { node_certificate: false, dns: false, mtu: false };
}

impl Default for RestartTriggers {
    fn default() -> Self {
        Self { node_certificate: true, ..Self::NONE }
    }
}

impl Component {
    /// Whether a certificate renewal or a key rotation changes the component.
    pub(crate) fn depends_on_certificates(&self) -> bool {
        self.credentials.is_some()
            || (self.unit.is_some() && self.restart_on.unwrap_or_default().node_certificate)
    }
}
