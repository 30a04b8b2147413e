//! Reads the facts about a host that determine its entry in a new blueprint.

use std::net::{IpAddr, Ipv4Addr};

use castrum_model::network::Ipv4Net;
use castrum_model::os::Architecture;
use castrum_model::resource::ExistingMachine;
use castrum_provider::Failure;
use castrum_transport::SshError;

use crate::machine::{SshOptions, failure, run_script};
use crate::preflight::destination;

/// A host, and what it reports about itself.
#[derive(Debug)]
pub struct SurveyedHost {
    pub machine: ExistingMachine,
    /// Equal for two names of one host.
    pub identity: String,
    /// The default for an unsupported CPU, which `preflight` reports.
    pub architecture: Architecture,
    /// The node address that the host gets without a `privateAddress`.
    pub own_address: Option<IpAddr>,
    /// The primary address of each interface.
    pub addresses: Vec<Ipv4Addr>,
    /// The destinations of all routes but the default ones.
    pub routes: Vec<Ipv4Net>,
}

impl SurveyedHost {
    /// Logs in to `machine`. An unknown host key becomes its `host_key` if `trusts` accepts the address and the fingerprint.
    pub async fn read(
        options: &SshOptions,
        mut machine: ExistingMachine,
        trusts: &dyn Fn(&str, &str) -> bool,
    ) -> Result<Self, Failure> {
        let route = options.route(&machine).map_err(|error| failure(&machine.address, &error))?;
        match options.pool.session(&route, options.connect).await {
            Ok(_) => {}
            // `host_key` does not apply to a jump host.
            Err(SshError::HostKeyUnknown { address, found, line })
                if address == route.destination().to_string() && trusts(&address, &found) =>
            {
                machine.host_key = Some(line);
            }
            Err(error) => return Err(failure(&machine.address, &error)),
        }

        let output = run_script(options, &machine, include_str!("scripts/survey.sh"), &[]).await?;
        let cpu = output.values("machine").next();
        let architecture = Architecture::ALL.into_iter().find(|known| cpu == Some(known.machine()));
        Ok(Self {
            own_address: output.addresses.node_address(&machine, None),
            machine,
            identity: output.values("identity").collect(),
            architecture: architecture.unwrap_or_default(),
            addresses: output.values("address").filter_map(|text| text.parse().ok()).collect(),
            routes: output.values("route").filter_map(destination).collect(),
        })
    }

    /// Runs `script` on the host, and returns the value of its first line `KEY VALUE` with this key.
    pub async fn ask(
        &self,
        options: &SshOptions,
        script: &'static str,
        key: &'static str,
    ) -> Result<Option<String>, Failure> {
        let output = run_script(options, &self.machine, script, &[]).await?;
        Ok(output.values(key).next().map(str::to_owned))
    }
}
