//! Opens the provider of every site: the declared ones, and removed ones that may still hold resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_config::blueprint::{Blueprint, Site};
use castrum_config::stack::container_ranges;
use castrum_model::names::{ResourcePath, SiteName};
use castrum_model::network::parse_cidr;
use castrum_planner::desired::{host_firewall_rules, host_requirements, listening_ports};
use castrum_planner::record::{ClusterRecord, LockedSite, existing_machines, inventory, undeclared_hosts};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::problems::invalid_reference;
use castrum_project::providers::{self, BUILT_IN, OpenError, SIM};
use castrum_provider::{Hello, Provider};
use castrum_provider_sim::World;
use castrum_provider_ssh::ExistingHosts;
use castrum_reconcile::Sites;

use super::context::ClusterAccess as _;
use super::site_identity::{refuse_changed_network, verify_identity};

/// Opens the providers of one cluster. Those of a checkout are only asked for their capabilities.
pub(super) struct SiteOpener<'a> {
    pub(super) context: &'a Context,
    pub(super) record: &'a ClusterRecord,
}

impl SiteOpener<'_> {
    /// Opens every site that may contain resources of the cluster. A site that cannot be opened is an error
    /// and is never skipped.
    pub(super) async fn open_all(&self) -> Result<Sites, Error> {
        let Self { context: Context { blueprint, .. }, record } = *self;
        self.refuse_unrecorded_site()?;
        let world = self.world();
        let mut sites = Sites::default();
        for (name, site) in &blueprint.sites {
            // Refuse external providers in a simulation, because another process cannot follow virtual time.
            if !self.follows_clock(&site.provider) && !BUILT_IN.contains(&site.provider.as_str()) {
                let text = format!("sites.{name}: provider `{}` cannot run in simulated time", site.provider);
                return Err(Error::new(ErrorClass::InvalidBlueprint, text)
                    .hint("a blueprint with a `sim` site cannot also use an external provider executable"));
            }
            let opened = self.open(name, site, &world).await;
            let provider = opened.map_err(|error| self.open_error(name, error))?;
            refuse_changed_network(name, site, &provider.capabilities(), record)?;
            sites.0.insert(name.clone(), Arc::clone(&provider));
            self.verify_identity(&mut sites, name).await?;
            self.refuse_moved_site(name, site, &provider).await?;
        }

        for (name, pinned) in record.pins.former_sites(blueprint) {
            sites.0.insert(name.clone(), self.open_former(name, pinned, &world).await?);
            self.verify_identity(&mut sites, name).await?;
        }
        Ok(sites)
    }

    async fn verify_identity(&self, sites: &mut Sites, name: &SiteName) -> Result<(), Error> {
        if self.context.is_checkout { Ok(()) } else { verify_identity(sites, name, self.record).await }
    }

    /// Whether the provider has virtual time exactly if the cluster has.
    fn follows_clock(&self, provider: &str) -> bool {
        self.context.has_machines() == (provider != SIM)
    }

    /// Opens the provider of a site that is no longer declared.
    async fn open_former(
        &self,
        name: &SiteName,
        pinned: &LockedSite,
        world: &Arc<World>,
    ) -> Result<Arc<dyn Provider>, Error> {
        let provider = &pinned.provider;
        if !self.follows_clock(provider) {
            let text =
                format!("the site `{name}`, which is no longer declared, uses the provider `{provider}`");
            return Err(moved_site_error(text, name).hint("a cluster cannot mix simulated and real nodes"));
        }
        let opened = self.open(name, &pinned.to_site(), world).await;
        opened.map_err(|error| {
            let prefix = format!("the site `{name}` is no longer declared but may still contain resources: ");
            let hint = format!(
                "if the site and all its resources no longer exist, run `castrum state forget {name}`"
            );
            error.into_error(&prefix).hint(hint)
        })
    }

    async fn open(
        &self,
        name: &SiteName,
        site: &Site,
        world: &Arc<World>,
    ) -> Result<Arc<dyn Provider>, OpenError> {
        let Self { context: Context { blueprint, stack, project, base_dir, .. }, record } = *self;
        let mut settings = site.settings.clone();
        if site.provider == SIM && self.context.is_checkout {
            settings.remove("state");
        } else if site.provider == SIM {
            // Each command is a separate process, so the simulated world is saved to a file.
            let state_file = project.work_dir().join("world.json").display().to_string();
            settings.entry("state".to_owned()).or_insert_with(|| state_file.into());
        }

        let pinned_hosts = record.pins.sites.get(name).into_iter().flat_map(|pinned| pinned.hosts.keys());
        let addresses = record.pins.sites.get(name).into_iter().flat_map(|pinned| &pinned.node_addresses);
        let former = undeclared_hosts(blueprint, &record.pins.sites, name).into_iter();
        let node_ranges = blueprint.sites.values().flat_map(|site| &site.node_ranges);
        let admin = site.settings.get("admin").and_then(serde_json::Value::as_array).into_iter().flatten();
        let hosts = ExistingHosts {
            machines: existing_machines(blueprint, &record.pins.sites, name),
            former: former.filter_map(|(path, host)| Some((path, host.ssh()?.clone()))).collect(),
            enrolled: pinned_hosts.map(|node| ResourcePath::machine(name, node)).collect(),
            last_addresses: addresses.map(|(node, ip)| (ResourcePath::machine(name, node), *ip)).collect(),
            listening: listening_ports(blueprint, stack, &record.pins, name),
            requirements: host_requirements(blueprint, stack, &record.pins, name),
            container_ranges: container_ranges(blueprint, stack),
            node_ranges: node_ranges.filter_map(|range| parse_cidr(range)).collect(),
            admin_ranges: admin.filter_map(|range| parse_cidr(range.as_str()?)).collect(),
            firewall_rules: host_firewall_rules(blueprint, stack, &record.pins, name),
            ignored: blueprint.preflight.ignored.clone(),
        };

        let hello = Hello {
            hosts: inventory(blueprint, &record.pins.sites, name),
            base_dir: Some(base_dir.clone()),
            container_ranges: hosts
                .container_ranges
                .iter()
                .map(|range| (range.keys().join("."), range.range.trunc().to_string()))
                .collect(),
            offline: self.context.is_checkout,
            ..Hello::new(record.pins.cluster_id.clone(), name.clone(), settings)
        };

        let bastion = self.context.bastions(record).get(name).cloned();
        Ok(providers::open(&site.provider, hello, hosts, bastion, world).await?.provider)
    }

    fn world(&self) -> Arc<World> {
        let cluster = self.record.pins.cluster_id.clone();
        if self.context.is_observer { World::read_only(cluster) } else { World::new(cluster) }
    }

    /// Converts an error from opening a site's provider. An unknown provider is reported at its position in
    /// the blueprint.
    fn open_error(&self, site: &SiteName, error: OpenError) -> Error {
        let OpenError::Missing(name) = error else { return error.into_error(&format!("site `{site}`: ")) };
        let keys = ["sites", site.as_str(), "provider"];
        invalid_reference(
            &self.context.document,
            &keys,
            providers::missing_message(&name),
            Some(providers::missing_hint(&name)),
        )
    }

    /// Refuses a site whose provider has changed, or whose new settings find none of the cluster's resources
    /// while the old settings may. Those resources would be orphaned.
    async fn refuse_moved_site(
        &self,
        name: &SiteName,
        site: &Site,
        provider: &Arc<dyn Provider>,
    ) -> Result<(), Error> {
        let Some(pinned) = self.record.pins.sites.get(name).filter(|pinned| !pinned.matches(site)) else {
            return Ok(());
        };
        if pinned.provider != site.provider {
            let text = format!(
                "the site `{name}` now uses the provider `{}` but was applied with `{}`, so its existing \
                 resources would be orphaned",
                site.provider, pinned.provider
            );
            return Err(moved_site_error(text, name));
        }

        // Accept the new settings if they may still reach the cluster's resources.
        if self.context.is_checkout || may_have_resources(name, Arc::clone(provider)).await {
            return Ok(());
        }

        let world = self.world();
        let former = self.open(name, &pinned.to_site(), &world).await;
        let former = former.map_err(|error| error.into_error(&format!("site `{name}`: ")))?;
        if !may_have_resources(name, former).await {
            return Ok(());
        }

        let text = format!(
            "the new settings of the site `{name}` reach none of the cluster's resources, but resources \
             may still exist under the previous settings"
        );
        Err(moved_site_error(text, name))
    }

    /// Refuses a state file that has machines in a site but not the site's settings. Earlier versions wrote
    /// such state files.
    fn refuse_unrecorded_site(&self) -> Result<(), Error> {
        let Self { context: Context { blueprint, .. }, record } = *self;
        let known =
            |site: &&SiteName| blueprint.sites.contains_key(*site) || record.pins.sites.contains_key(*site);
        let mut applied = record.state.applied_machines().values().map(|applied| &applied.site);
        let Some(site) = applied.find(|site| !known(site)) else { return Ok(()) };
        let text =
            format!("machines were created in the site `{site}`, which the blueprint no longer declares");
        Err(Error::refused(text)
            .hint(
                "declare the site again (it needs no groups) and run `castrum apply`; then you can remove it",
            )
            .hint(format!(
                "if the site and all its resources no longer exist, run `castrum state forget {site}`"
            )))
    }
}

/// Whether the site has resources of the cluster, or cannot be fully observed.
async fn may_have_resources(name: &SiteName, provider: Arc<dyn Provider>) -> bool {
    let observation = Sites(BTreeMap::from([(name.clone(), provider)])).observe().await;
    !observation.resources.is_empty() || !observation.unobserved.is_empty()
}

fn moved_site_error(text: String, name: &SiteName) -> Error {
    Error::refused(text)
        .hint(
            "to move the nodes, restore the site's previous declaration and declare the new location as a \
             site with another name",
        )
        .hint("or revert the blueprint and run `castrum destroy` first")
        .hint(format!(
            "if the previous location and all its resources no longer exist, run `castrum state forget {name}`"
        ))
}

/// Refuses a new site with the same provider and settings as a removed one: renaming re-creates nodes.
pub(crate) fn refuse_renamed(blueprint: &Blueprint, record: Option<&ClusterRecord>) -> Result<(), Error> {
    let Some(record) = record else { return Ok(()) };
    let mut new = blueprint.sites.iter().filter(|(name, _)| !record.pins.sites.contains_key(*name));

    // Also compare the hosts, because nothing else distinguishes two sites of listed hosts.
    let shares_hosts = |name: &SiteName, pinned: &LockedSite| {
        let groups = blueprint.groups.values().filter(|group| group.site == *name);
        let mut listed = groups.flat_map(|group| &group.machines);
        pinned.hosts.is_empty()
            || listed.any(|machine| pinned.hosts.values().any(|known| known.is_same_host(machine)))
    };
    let former = |name: &SiteName, site: &Site| {
        let mut former = record.pins.former_sites(blueprint);
        former.find(|(_, pinned)| pinned.matches(site) && shares_hosts(name, pinned))
    };
    let Some((new, former)) = new.find_map(|(name, site)| Some((name, former(name, site)?.0))) else {
        return Ok(());
    };

    let text = format!(
        "the site `{new}` looks like `{former}` under a new name; renaming a site would re-create all \
             its resources"
    );
    let move_hint = format!(
        "to move the nodes anyway, declare both sites and run `castrum apply`; then remove `{former}`"
    );
    Err(Error::refused(text).hint(format!("rename the site back to `{former}`")).hint(move_hint))
}
