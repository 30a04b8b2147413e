//! Connects to one host over SSH and runs scripts on it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::resource::ExistingMachine;
use castrum_provider::{Failure, FailureClass};
use castrum_transport::{
    Auth, Bastion, ClientConfig, HostKeyPolicy, Limits, Route, RouteRequest, Session, SshError, SshErrorKind,
    command_line, parse_public_key,
};

const MAIN_ADDRESS: &str = include_str!("scripts/main-address.sh");

/// SSH identities, timeouts and concurrency for the provider.
#[derive(Debug, Clone)]
pub struct SshOptions {
    /// The user's SSH configuration.
    pub config: ClientConfig,
    /// The SSH keys to log in with. A machine's `key` in the blueprint replaces the key files among them.
    pub auth: Auth,
    /// The path of a key that takes the place of the `key` of every host.
    pub key: Option<String>,
    /// The site's bastion, through which every host is reached.
    pub bastion: Option<Arc<Bastion>>,
    /// The user's home directory, for key paths that start with `~/`.
    pub home: PathBuf,
    /// The directory at which relative key paths start. Empty for the working directory.
    pub base_dir: PathBuf,
    /// The timeout for connecting and authenticating, including jump hosts.
    pub connect: Duration,
    /// The timeout for a script. It must be long enough for releasing a host, which stops Castrum's services.
    pub script: Duration,
    /// The maximum number of concurrent SSH sessions when all hosts are observed or checked.
    pub parallel: usize,
}

impl SshOptions {
    /// Uses the SSH configuration and identities of the current user.
    pub fn from_environment(base_dir: PathBuf) -> Result<Self, SshError> {
        Ok(Self { base_dir, ..Self::new(ClientConfig::from_environment()?, Auth::from_environment()) })
    }

    /// Creates options with the default timeouts and concurrency.
    pub fn new(config: ClientConfig, auth: Auth) -> Self {
        Self {
            config,
            auth,
            key: None,
            bastion: None,
            home: std::env::home_dir().unwrap_or_default(),
            base_dir: PathBuf::new(),
            connect: Duration::from_secs(20),
            script: Duration::from_mins(3),
            parallel: 32,
        }
    }

    /// The SSH connection settings for a host, with jump hosts. The blueprint overrides `~/.ssh/config`.
    pub fn route(&self, machine: &ExistingMachine) -> Result<Route, SshError> {
        let auth = match self.key.as_ref().or(machine.key.as_ref()) {
            None => self.auth.clone(),
            Some(key) => {
                let path = key
                    .strip_prefix("~/")
                    .map_or_else(|| self.base_dir.join(key), |rest| self.home.join(rest));
                self.auth.clone().with_destination_key(path)
            }
        };
        let key = machine.host_key.as_deref().map(parse_public_key).transpose()?;
        let route = self.config.route(&RouteRequest {
            name: machine.address.clone(),
            port: machine.port,
            user: machine.user.clone(),
            auth,
            policy: key.map(|key| HostKeyPolicy::Pinned(vec![key])),
        })?;
        Ok(route.behind(self.bastion.as_ref()))
    }
}

/// A script's standard output, and the host's end of the connection (from `SSH_CONNECTION`).
pub(crate) struct ScriptOutput {
    /// The host's main IPv4 address replaces an end that is IPv6 or link-local.
    pub(crate) own_address: Option<IpAddr>,
    pub(crate) text: String,
}

impl ScriptOutput {
    /// The values of the `KEY VALUE` lines with this key.
    pub(crate) fn values(&self, key: &'static str) -> impl Iterator<Item = &str> {
        self.text.lines().filter_map(move |line| line.strip_prefix(key)?.strip_prefix(' '))
    }
}

/// Runs `script` as root on the machine, with `arguments`. The script itself goes in on standard input.
pub(crate) async fn run_script(
    options: &SshOptions,
    machine: &ExistingMachine,
    script: &'static str,
    arguments: &[&str],
) -> Result<ScriptOutput, Failure> {
    let work = async {
        let session = Session::open(&options.route(machine)?, options.connect).await?;
        let sudo: &[&str] = if session.user() == "root" { &[] } else { &["sudo", "-n"] };
        let shell = command_line(&[sudo, &["sh", "-s", "--"], arguments].concat())?;
        let command = format!("echo \"$SSH_CONNECTION\" && {shell}");
        let script = [MAIN_ADDRESS, script].concat();
        let output = session.check(&command, script, &Limits::time_limit(options.script)).await?;
        session.close().await;
        Ok(output)
    };
    let output = work.await.map_err(|error| failure(&machine.address, &error))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let (connection, rest) = text.split_once('\n').unwrap_or((&text, ""));
    let (main_address, rest) = rest.split_once('\n').unwrap_or((rest, ""));

    // A link-local IPv6 address ends in `%INTERFACE`.
    let own_end = connection.split(' ').nth(2).and_then(|end| end.split('%').next()?.parse::<IpAddr>().ok());
    let own_address =
        own_end.map(|end| if is_supported(end) { end } else { main_address.parse().unwrap_or(end) });
    Ok(ScriptOutput { own_address, text: rest.to_owned() })
}

/// Whether nodes can have this kind of address. The cluster's networks are IPv4, and the kubelet refuses a link-local address.
pub(crate) fn is_supported(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if !address.is_link_local())
}

/// Converts and classifies an SSH error.
pub(crate) fn failure(machine: &str, error: &SshError) -> Failure {
    let class = match error.kind() {
        SshErrorKind::Refused | SshErrorKind::HostKey => FailureClass::Denied,
        SshErrorKind::Local => FailureClass::Invalid,
        SshErrorKind::Command if error.is_sudo_failure() => FailureClass::Denied,
        SshErrorKind::Unreachable | SshErrorKind::Command | SshErrorKind::TimedOut | SshErrorKind::Lost => {
            FailureClass::Transient
        }
    };
    let mut message = format!("machine `{machine}`: {error}");
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        message = format!("{message}: {cause}");
        source = cause.source();
    }
    Failure { hint: error.hint(), ..Failure::new(class, message) }
}
