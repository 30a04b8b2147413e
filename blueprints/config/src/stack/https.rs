//! Passes the blueprint's `https` section to the stack.

use castrum_model::https::Https;
use castrum_model::names::ComponentName;

use super::KubernetesComponent::IngressGateway;
use super::Stack;
use crate::document::{Code, Problem};

impl Stack {
    /// Provides the template variable `https`.
    #[must_use]
    pub fn with_https(self, https: Option<Https>) -> Self {
        Self { https, ..self }
    }

    /// Whether the component `name` connects to the CA.
    pub(super) fn uses_acme_server(&self, name: &ComponentName) -> bool {
        self.https.is_some() && name.as_str() == IngressGateway.as_str()
    }

    /// Rejects an `https` section that cannot work.
    pub fn check_https(&self) -> Option<Problem> {
        if !self.https.as_ref()?.server.starts_with("https://") {
            return Some(Problem {
                keys: vec!["https".to_owned(), "server".to_owned()],
                code: Code::BadValue,
                message: "`https.server` must begin with `https://`".to_owned(),
                hint: Some("write the URL of the CA's ACME directory".to_owned()),
            });
        }

        (!self.runs(IngressGateway)).then(|| Problem {
            keys: vec!["https".to_owned()],
            code: Code::Conflict,
            message: "`https` needs the Kubernetes stack's `ingress`".to_owned(),
            hint: Some("enable that component in `stack.settings`, or remove the section".to_owned()),
        })
    }
}
