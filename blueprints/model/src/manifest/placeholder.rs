//! Placeholder manifests. A placeholder supersedes earlier generations but matches no machine, so a node that
//! receives one keeps its current manifest.

use std::collections::BTreeMap;

use super::Manifest;

/// The incarnation of a placeholder, which no machine has.
const NO_MACHINE: &str = "none";

impl Manifest {
    /// Turns the manifest into a placeholder without components.
    #[must_use]
    pub fn into_placeholder(self) -> Self {
        let incarnation = Some(NO_MACHINE.to_owned());
        Self { incarnation, member_operations: BTreeMap::new(), components: Vec::new(), ..self }.with_digest()
    }

    /// Whether the manifest is a placeholder that no machine accepts.
    pub fn is_placeholder(&self) -> bool {
        self.incarnation.as_deref() == Some(NO_MACHINE)
    }
}
