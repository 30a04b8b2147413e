//! The cluster's private network: one bridge on the host, whose name and labels derive from the cluster and
//! the resource.

use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath};
use castrum_model::network::overlap;
use castrum_provider::{Change, EnsureRequest, Failure, NetworkSpec, RemoveOutcome};
use ipnet::Ipv4Net;

use crate::cidr;
use crate::error::{self, Result};
use crate::firewall::{self, Firewall};
use crate::ip::{self, Link};
use crate::store::{DirLock, Record, ResourceDetails, Store};

const ATTEMPTS: u32 = 64;

/// Derives a link name from the cluster and the resource. It has 15 characters, the limit of the kernel.
pub(crate) fn link_name(prefix: &str, cluster: &ClusterId, path: &ResourcePath) -> String {
    format!("{prefix}{}", Digest::of(format!("{cluster}\0{path}").as_bytes()).short())
}

/// Creates or repairs the cluster's bridge. Keeps an existing address range, and otherwise picks one.
pub(crate) fn ensure(store: &Store, request: &EnsureRequest, spec: &NetworkSpec) -> Result<(Change, Record)> {
    // Lock host-wide, so that two clusters cannot choose the same range.
    let _range_lock = DirLock::acquire(&store.options.state_root)?;
    let lock = DirLock::acquire(&store.dir(&request.path)?)?;
    let bridge = link_name("cb-", &store.cluster, &request.path);
    let found = ip::link(&bridge)?;
    let old = store.read(&request.path)?;
    let range = verify_ownership(store, &request.path, found.as_ref(), old.is_some())
        .and_then(|()| choose_range(store, request, spec, old.as_ref(), found.as_ref()));
    if range.is_err() && old.is_none() {
        // Without a record, `destroy` would not find the locked directory.
        store.erase(&request.path, lock)?;
    }
    let range = range?;
    let record_with = |rules_failed| {
        let details = ResourceDetails::Network { bridge: bridge.clone(), range, rules_failed };
        store.new_record(request, old.as_ref(), details)
    };
    let mut record = record_with(false);
    if old.as_ref() != Some(&record) {
        store.write(&record)?;
    }
    let intact = found.as_ref().is_some_and(|link| is_intact(link, store, &request.path, range));
    if !intact {
        configure_bridge(store, &request.path, range, found.is_some())?;
    }

    let firewall = Firewall::new(&bridge, range, store.options.outbound);
    let intact = intact && firewall.is_current();
    if !intact && let Err(failure) = firewall.install() {
        eprintln!(
            "warning: nodes have no outbound access, and a firewall may block the traffic between them: {}; check that \
             `iptables` is installed and works",
            failure.message
        );
        // Without the program, `is_current` is true until the user installs it.
        record = record_with(!firewall.is_current());
        store.write(&record)?;
    }

    let change = match (&old, found.is_some()) {
        (Some(old), true) if intact && *old == record => Change::Unchanged,
        (None, _) | (_, false) => Change::Created,
        _ => Change::Changed,
    };
    Ok((change, record))
}

/// Removes the bridge and its record. Fails with `NotReady` while the site has machines.
pub(crate) fn remove(store: &Store, path: &ResourcePath) -> Result<RemoveOutcome> {
    let bridge = link_name("cb-", &store.cluster, path);
    let lock = DirLock::existing(&store.dir(path)?)?;
    let found = ip::link(&bridge)?;
    let has_record = store.read(path)?.is_some();
    verify_ownership(store, path, found.as_ref(), has_record)?;
    let users = store.names(ResourceKind::Machine)?;
    if (has_record || found.is_some()) && !users.is_empty() {
        let users = users.join("`, `");
        return Err(Failure::not_ready(format!("network `{path}` is still used by `{users}`")));
    }
    firewall::remove(&bridge)?;
    let mut removed = RemoveOutcome::Absent;
    if found.is_some() && ip::delete(&bridge)? {
        removed = RemoveOutcome::Removed;
    }
    if let Some(lock) = lock {
        store.erase(path, lock)?;
        removed = RemoveOutcome::Removed;
    }
    Ok(removed)
}

/// Whether the record's bridge exists and is configured as recorded.
pub(crate) fn bridge_matches_record(store: &Store, record: &Record, links: &[Link]) -> bool {
    let ResourceDetails::Network { bridge, range, rules_failed } = &record.details else { return false };
    let found = links.iter().find(|link| link.ifname == *bridge);
    found.is_some_and(|link| is_intact(link, store, &record.path, *range))
        && (*rules_failed || Firewall::new(bridge, *range, store.options.outbound).is_current())
}

fn is_intact(link: &Link, store: &Store, path: &ResourcePath, range: Ipv4Net) -> bool {
    link.belongs_to(&store.cluster, path)
        && link.range() == Some(range)
        && link.flags.iter().any(|flag| flag == "UP")
}

/// Fails if the bridge has another owner's labels, or has no labels and no record.
fn verify_ownership(store: &Store, path: &ResourcePath, link: Option<&Link>, has_record: bool) -> Result<()> {
    let Some(link) = link else { return Ok(()) };
    let is_ours = if link.ifalias.is_some() { link.belongs_to(&store.cluster, path) } else { has_record };
    if is_ours { Ok(()) } else { Err(error::not_owned(&format!("link `{}`", link.ifname))) }
}

fn choose_range(
    store: &Store,
    request: &EnsureRequest,
    spec: &NetworkSpec,
    old: Option<&Record>,
    found: Option<&Link>,
) -> Result<Ipv4Net> {
    let recorded = old.and_then(|old| match &old.details {
        ResourceDetails::Network { range, .. } => Some(*range),
        _ => None,
    });
    let bridge = link_name("cb-", &store.cluster, &request.path);
    let routed = ip::routed_ranges(&bridge)?;

    if let Some(range) = recorded.or_else(|| found.and_then(Link::range)) {
        return validate_range(range, spec, &request.path, &routed);
    }
    if let Some(text) = &spec.cidr {
        let hint = "write a private range of /9 to /24, as in `10.20.0.0/24`";
        let message = format!("`{text}` is not an IPv4 range such as `10.20.0.0/24`");
        let range = cidr::parse(text).ok_or_else(|| error::invalid(message, hint))?;
        return validate_range(range, spec, &request.path, &routed);
    }

    let seed = format!("{}\0{}", store.cluster, request.path);
    let mut candidates = (0..ATTEMPTS).map(|attempt| cidr::candidate(&seed, spec.nodes, attempt));
    let is_free = |range: &Ipv4Net| !routed.iter().any(|other| overlap(*range, *other));
    candidates.find(is_free).ok_or_else(|| {
        let message = format!("no free range for {} nodes in 10.0.0.0/8", spec.nodes);
        error::exhausted(message, "give the site a `cidr` that this host does not route elsewhere")
    })
}

fn validate_range(
    range: Ipv4Net,
    spec: &NetworkSpec,
    path: &ResourcePath,
    routed: &[Ipv4Net],
) -> Result<Ipv4Net> {
    if let Some(other) = routed.iter().find(|other| overlap(range, **other)) {
        let message =
            format!("range {range} of network `{path}` overlaps {other}, which this host routes elsewhere");
        let hint = format!("free {other} on this machine, or choose another `cidr`");
        return Err(error::exhausted(message, hint));
    }
    if !cidr::has_capacity(range, spec.nodes) {
        return Err(error::exhausted(
            format!("range {range} of network `{path}` is too small for {} nodes", spec.nodes),
            "destroy the cluster and apply again, or give the site a larger `cidr`",
        ));
    }
    Ok(range)
}

fn configure_bridge(store: &Store, path: &ResourcePath, range: Ipv4Net, exists: bool) -> Result<()> {
    let bridge = link_name("cb-", &store.cluster, path);
    let alias = ip::alias(&store.cluster, path);
    let mut commands = Vec::new();
    if !exists {
        // With the default forward delay, a new bridge port would drop all frames for 15 seconds.
        commands.push(format!("link add {bridge} type bridge forward_delay 0 mcast_snooping 0"));
    }
    commands.push(format!("link set dev {bridge} alias \"{alias}\""));
    commands.push(format!("link set dev {bridge} addrgenmode none"));
    let address = cidr::bridge_address(range);
    commands.push(format!("address replace {address}/{} dev {bridge}", range.prefix_len()));
    commands.push(format!("link set dev {bridge} up"));
    ip::batch(&commands)
}
