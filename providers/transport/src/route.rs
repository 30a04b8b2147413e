//! The route to a machine: any jump hosts, then the machine itself.

use std::sync::Arc;

use itertools::Itertools as _;

use crate::auth::Auth;
use crate::bastion::Bastion;
use crate::config::{ClientConfig, HostSettings};
use crate::error::SshError;
use crate::host_key::{HostKeyPolicy, KnownHosts};
use crate::target::Target;

/// The maximum number of jump hosts. More indicates a cycle in the configuration.
const MAX_HOPS: usize = 8;

/// One host on a route: a jump host or the destination.
#[derive(Clone)]
pub struct Hop {
    pub target: Target,
    pub auth: Auth,
    pub policy: HostKeyPolicy,
}

/// The jump hosts and the destination of an SSH connection.
#[derive(Clone)]
pub struct Route {
    pub(crate) bastion: Option<Arc<Bastion>>,
    /// The `ProxyCommand` that connects to the first host, unless there is a bastion.
    pub(crate) proxy_command: Option<String>,
    pub(crate) jumps: Vec<Hop>,
    pub(crate) last: Hop,
    /// Whether a failed login is repeated only after a delay.
    pub(crate) is_paced: bool,
}

impl Route {
    /// A route without jump hosts.
    pub fn direct(target: Target, auth: Auth, policy: HostKeyPolicy) -> Self {
        Self {
            bastion: None,
            proxy_command: None,
            jumps: Vec::new(),
            last: Hop { target, auth, policy },
            is_paced: true,
        }
    }

    pub fn destination(&self) -> &Target {
        &self.last.target
    }

    /// Adds `jump` as the last host before the destination.
    #[must_use]
    pub fn through(mut self, jump: Hop) -> Self {
        if self.jumps.is_empty() {
            // The command connects to the destination, which is no longer the first host.
            self.proxy_command = None;
        }
        self.jumps.push(jump);
        self
    }

    /// Continues from this route's destination to that of `next`.
    #[must_use]
    pub fn then(mut self, next: Self) -> Self {
        self.jumps.push(self.last);
        Self { last: next.last, ..self }
    }

    /// Makes the connection to the route's first host go through `bastion`, if there is one.
    #[must_use]
    pub fn behind(self, bastion: Option<&Arc<Bastion>>) -> Self {
        Self { bastion: bastion.cloned(), ..self }
    }

    /// Repeats a failed login without a delay. For machines that are polled while they boot, and that limit no logins.
    #[must_use]
    pub fn unpaced(self) -> Self {
        Self { is_paced: false, ..self }
    }

    /// Identifies the connection to the hop at `index`. Routes that begin alike share their first connections.
    pub(crate) fn key(&self, index: usize) -> String {
        let start = match &self.bastion {
            Some(bastion) => bastion.route.as_ref().ok().map(|route| route.key(route.jumps.len())),
            None => self.proxy_command.clone(),
        };
        let hops = self.jumps.iter().chain([&self.last]).take(index + 1);
        let logins = hops.map(|Hop { target, auth, .. }| format!("{}@{target} {}", target.user, auth.key()));
        start.into_iter().chain(logins).join("\n")
    }
}

/// Connection parameters for a machine, which override the user's SSH configuration.
#[derive(Clone)]
pub struct RouteRequest {
    /// A host name, an IP address, or a `Host` alias from the SSH configuration.
    pub name: String,
    pub port: Option<u16>,
    pub user: Option<String>,
    /// The identities to offer. Key files from the SSH configuration replace default ones, or follow others.
    pub auth: Auth,
    /// How the host key is verified. `None` uses the configuration's `known_hosts` files.
    pub policy: Option<HostKeyPolicy>,
}

impl ClientConfig {
    /// Resolves the route to a machine from this configuration.
    pub fn route(&self, request: &RouteRequest) -> Result<Route, SshError> {
        self.route_at_depth(request, 0)
    }

    /// `depth` is the number of jump hosts that follow the requested host.
    fn route_at_depth(&self, request: &RouteRequest, depth: usize) -> Result<Route, SshError> {
        let settings = self.host(&request.name, request.user.as_deref(), request.port)?;
        let refuse = |reason: &str| SshError::Config {
            location: format!("host `{}`", request.name),
            reason: reason.into(),
        };

        let depth = depth + settings.proxy_jump.len();
        if depth > MAX_HOPS {
            return Err(refuse("`ProxyJump` forms a cycle, or has too many hosts"));
        }

        let mut proxy_command = settings.proxy_command.clone();
        let mut jumps = Vec::new();
        for jump in &settings.proxy_jump {
            let jump = parse_destination(jump, request.auth.for_jump_host())
                .ok_or_else(|| refuse("failed to parse a host in `ProxyJump`"))?;
            // Follow only the first jump host's own proxy settings; the others are reached through it.
            if jumps.is_empty() {
                let first = self.route_at_depth(&jump, depth)?;
                proxy_command = first.proxy_command;
                jumps = first.jumps;
                jumps.push(first.last);
            } else {
                jumps.push(self.hop(&jump, &self.host(&jump.name, jump.user.as_deref(), jump.port)?));
            }
        }

        Ok(Route { bastion: None, proxy_command, jumps, last: self.hop(request, &settings), is_paced: true })
    }

    fn hop(&self, request: &RouteRequest, settings: &HostSettings) -> Hop {
        let target = Target {
            address: settings.host_name.clone(),
            port: settings.port.unwrap_or(22),
            user: settings.user.clone().unwrap_or_else(|| self.local_user.clone()),
        };
        let known_hosts =
            KnownHosts { files: settings.known_hosts.clone(), alias: settings.host_key_alias.clone() };
        let policy = request.policy.clone().unwrap_or(HostKeyPolicy::KnownHosts(known_hosts));
        Hop { target, auth: request.auth.clone().with_settings(settings), policy }
    }
}

/// Parses `[ssh://][user@]host[:port]`. An IPv6 address with a port must be in brackets.
pub fn parse_destination(text: &str, auth: Auth) -> Option<RouteRequest> {
    let text = text.trim_prefix("ssh://");
    let (user, rest) =
        text.rsplit_once('@').map_or((None, text), |(user, rest)| (Some(user.to_owned()), rest));
    let (name, port) = if let Some(rest) = rest.strip_prefix('[') {
        let (name, port) = rest.split_once(']')?;
        (name, port.strip_prefix(':'))
    } else {
        match rest.split_once(':') {
            Some((name, port)) if !port.contains(':') => (name, Some(port)),
            _ => (rest, None),
        }
    };
    let port = port.map(str::parse).transpose().ok()?;
    (!name.is_empty()).then(|| RouteRequest { name: name.to_owned(), port, user, auth, policy: None })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn route(text: &str, name: &str) -> Result<String, SshError> {
        let config = ClientConfig::parse(text, Path::new("/home/me"), "me")?;
        let auth = Auth::for_user(Path::new("/home/me"), None);
        let route =
            config.route(&RouteRequest { name: name.into(), port: None, user: None, auth, policy: None })?;
        let hops = route.jumps.iter().chain([&route.last]);
        Ok(hops.map(|hop| format!("{}@{}", hop.target.user, hop.target)).collect::<Vec<_>>().join(" > "))
    }

    #[test]
    fn jump_hosts_are_resolved_with_their_own_host_blocks() {
        let text = "Host inner\n HostName 10.0.0.9\n User deep\n ProxyJump ops@gate,[fd00::1]:2200\n\
                    Host gate\n HostName gate.example.org\n Port 2022\n ProxyJump outer\nHost *\n User any\n";
        let expected = "any@outer:22 > ops@gate.example.org:2022 > any@[fd00::1]:2200 > deep@10.0.0.9:22";
        assert_eq!(route(text, "inner").unwrap(), expected);
        assert_eq!(route(text, "else").unwrap(), "any@else:22");
        assert_eq!(route("", "plain").unwrap(), "me@plain:22");
    }

    #[test]
    fn jump_cycles_and_shell_syntax_in_proxied_names_are_refused() {
        let cycle = route("Host a\n ProxyJump b\nHost b\n ProxyJump a\n", "a").unwrap_err();
        assert!(cycle.to_string().contains("cycle"), "{cycle}");
        let command = route("ProxyCommand nc %h %p\n", "a;id").unwrap_err();
        assert!(command.to_string().contains("not safe in a shell command"), "{command}");
        assert_eq!(route("Host a\n ProxyJump none\n ProxyCommand none\n", "a").unwrap(), "me@a:22");
    }
}
