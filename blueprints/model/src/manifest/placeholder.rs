//! A manifest for no machine. It only takes the place of those before it: whoever is told of it goes on with what it has taken up.

use std::collections::BTreeMap;

use super::Manifest;

/// What it names as its machine.
const NO_MACHINE: &str = "none";

impl Manifest {
    /// The same for no machine.
    #[must_use]
    pub fn for_no_machine(self) -> Self {
        let incarnation = Some(NO_MACHINE.to_owned());
        Self { incarnation, orders: BTreeMap::new(), components: Vec::new(), ..self }.sealed()
    }

    /// Whether it is for no machine.
    pub fn is_for_no_machine(&self) -> bool {
        self.incarnation.as_deref() == Some(NO_MACHINE)
    }
}
