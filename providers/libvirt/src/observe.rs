//! Lists the resources of a site.

use castrum_provider::ObservedResource;

use crate::error::Result;
use crate::site::Site;
use crate::{image, machine, network, volume};

impl Site<'_> {
    pub(crate) fn observe(&self) -> Result<Vec<ObservedResource>> {
        let mut resources = image::observe(self)?;
        for host in &self.hosts {
            resources.extend(network::list(host)?.iter().map(network::NatNetwork::status));
            resources.extend(volume::observe(host)?);
            resources.extend(machine::list(host)?.iter().map(machine::Machine::status));
        }
        Ok(resources)
    }
}
