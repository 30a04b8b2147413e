//! Keeps one namespace from receiving the requests for the hosts of another, whether through Ingresses or `HTTPRoutes`.

use std::collections::BTreeSet;

use castrum_kube_api::hosts::{ANY_HOST, Owners};
use itertools::Itertools;
use serde::Deserialize;

use crate::closed_paths::ALL_PATHS;
use crate::limits::{HostClaim, oversized_namespaces};
use crate::route::{PUBLIC_ENTRY_POINTS, Rank, Route};

/// The hosts that the blueprint gives to namespaces. Here, a wildcard covers names of any depth.
#[derive(Clone, Default, Deserialize)]
pub struct Reserved(Owners);

impl Reserved {
    /// The most specific entry wins.
    fn holder(&self, host: &str) -> Option<&String> {
        let mut wildcards = host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..]));
        self.0.get(host).or_else(|| wildcards.find_map(|wildcard| self.0.get(&wildcard)))
    }

    /// The other namespace for whose host a certificate with this name would be served.
    pub fn rival_of_certificate(&self, name: &str, namespace: &str) -> Option<&String> {
        if let Some(holder) = self.holder(name) {
            return (holder != namespace).then_some(holder);
        }
        let mut covered = self.0.iter().filter(|(host, _)| wildcard(host).as_deref() == Some(name));
        covered.find(|(_, holder)| *holder != namespace).map(|(_, holder)| holder)
    }
}

/// The wildcard that matches `host`.
pub fn wildcard(host: &str) -> Option<String> {
    Some(format!("*.{}", host.split_once('.')?.1))
}

/// Whether `host` matches an IPv4 address, as `*.0.2.1` does. Clients reach the rules without a host that way.
fn is_address(host: &str) -> bool {
    host.rsplit_once('.').is_some_and(|(_, last)| last.parse::<u8>().is_ok())
}

pub struct Hosts {
    pub owners: Owners,
    pub reserved: Reserved,
    /// The hosts that belong to their owner because a release of the blueprint has them.
    declared: BTreeSet<String>,
    /// The namespaces that may use every host. They own none.
    sharing: Vec<String>,
    /// The namespaces that exceed a limit. They keep their hosts, but get no new ones.
    oversized: BTreeSet<String>,
}

impl Hosts {
    /// A namespace keeps a `recorded` host while it uses it, unless the host is `reserved` for another.
    /// A free host goes to the oldest object.
    pub fn assign(
        mut recorded: Owners,
        claims: &[HostClaim<'_>],
        sharing: Vec<String>,
        reserved: Reserved,
    ) -> Self {
        let oversized = oversized_namespaces(claims);
        let is_free = |claim: &HostClaim<'_>| {
            !is_address(claim.host)
                && reserved.holder(claim.host).is_none_or(|holder| holder == claim.namespace)
        };
        let exclusive = claims
            .iter()
            .filter(|claim| is_free(claim) && !sharing.iter().any(|name| name == claim.namespace));
        // Without a record, a wildcard must not displace the hosts that are being served.
        let claims: Vec<_> =
            exclusive.sorted_by_key(|claim| (claim.host.starts_with('*'), claim.created)).collect();

        let in_use: BTreeSet<_> = claims.iter().map(|claim| (claim.host, claim.namespace)).collect();
        recorded.retain(|host, namespace| in_use.contains(&(host.as_str(), namespace.as_str())));
        recorded.extend(reserved.0.clone());

        let mut assigned = Self { owners: recorded, reserved, declared: BTreeSet::new(), sharing, oversized };
        for HostClaim { host, namespace, .. } in claims {
            if !assigned.is_oversized(namespace)
                && assigned.owner(host).is_none_or(|owner| owner == namespace)
            {
                assigned.owners.insert((*host).to_owned(), (*namespace).to_owned());
            }
        }
        assigned
    }

    /// Gives each of the blueprint's hosts to its release's namespace, even if another used it first. A reserved host
    /// stays, and so does one that another release has too.
    #[must_use]
    pub fn with_declared(mut self, declared: &BTreeSet<(String, String)>) -> Self {
        for (host, namespace) in declared {
            if is_address(host) || self.is_sharing(namespace) || self.reserved.holder(host).is_some() {
                continue;
            }

            let current = self.owners.get(host).map(|owner| (host.clone(), owner.clone()));
            if current.is_none_or(|current| !declared.contains(&current)) {
                self.owners.insert(host.clone(), namespace.clone());
            }
            self.declared.insert(host.clone());
        }
        self
    }

    /// The namespace to which the blueprint's releases give exactly this host.
    pub fn declared_owner(&self, host: &str) -> Option<&String> {
        self.owners.get(self.declared.get(host)?)
    }

    /// Whether a certificate with this name is valid for one of the blueprint's hosts in `namespace`.
    pub fn covers_declared(&self, name: &str, namespace: &str) -> bool {
        let is_covered = |host: &&String| *host == name || wildcard(host).as_deref() == Some(name);
        self.declared.iter().filter(is_covered).any(|host| self.owners[host] == namespace)
    }

    pub fn is_sharing(&self, namespace: &str) -> bool {
        self.sharing.iter().any(|sharing| sharing == namespace)
    }

    pub fn is_oversized(&self, namespace: &str) -> bool {
        self.oversized.contains(namespace)
    }

    /// The owner of `host`, or else of the wildcard that covers it.
    pub fn owner(&self, host: &str) -> Option<&String> {
        self.reserved.holder(host).or_else(|| self.owners.get(host)).or_else(|| self.wildcard_owner(host))
    }

    fn wildcard_owner(&self, host: &str) -> Option<&String> {
        self.owners.get(&wildcard(host)?)
    }

    /// Why `namespace` may not use `host`.
    pub fn refusal(&self, host: &str, namespace: &str) -> Option<String> {
        if is_address(host) {
            return Some(format!(
                "the host {host} matches an IP address: use a name, or a rule without a host"
            ));
        }

        let owner = self.owner(host).filter(|owner| *owner != namespace && !self.is_sharing(namespace))?;
        Some(format!(
            "the host {host} belongs to the namespace {owner}: choose another host, \
             or assign it in `stack.settings.ingress.reservedHosts`"
        ))
    }

    /// Routes that answer 404 if the owner of a host has no route for a request that another namespace's wildcard or
    /// default backend would get.
    pub fn fallbacks(&self) -> Vec<Route> {
        let exposed = self.owners.iter().filter(|(host, owner)| {
            let wider = [self.wildcard_owner(host), self.owners.get(ANY_HOST)];
            wider.iter().flatten().any(|other| other != owner)
        });
        let routes = exposed.cartesian_product(PUBLIC_ENTRY_POINTS);
        routes
            .map(|((host, _), entry_point)| Route::closed(entry_point, host, ALL_PATHS, Rank::FALLBACK))
            .collect()
    }
}
