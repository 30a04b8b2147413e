//! Checks the blueprint's `https` section against the stack.

use castrum_model::names::ComponentName;

use super::KubernetesComponent::IngressGateway;
use super::Stack;
use crate::document::{Code, Problem};

impl Stack {
    /// Whether the component `name` connects to the CA.
    pub(super) fn uses_acme_server(&self, name: &ComponentName) -> bool {
        self.https.is_some() && name.as_str() == IngressGateway.as_str()
    }

    /// Rejects an `https` section that cannot work.
    pub fn check_https(&self) -> Option<Problem> {
        if !self.https.as_ref()?.server.starts_with("https://") {
            let message = "`https.server` must begin with `https://`";
            let hint = "write the URL of the CA's ACME directory";
            return Some(Problem::new(&["https", "server"], Code::BadValue, message, hint));
        }

        let message = "`https` needs the Kubernetes stack's `ingress`";
        let hint = "enable that component in `stack.settings`, or remove the section";
        (!self.runs(IngressGateway)).then(|| Problem::new(&["https"], Code::Conflict, message, hint))
    }
}
