//! Opens the provider of every site: the declared ones, and removed ones that may still hold resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_config::blueprint::Site;
use castrum_config::document::{Code, Problem};
use castrum_config::overlaps::container_ranges;
use castrum_model::names::{NodeName, ResourcePath, SiteName};
use castrum_planner::desired::{conflicting_software, listening_ports};
use castrum_planner::lock::{Lock, LockedSite, existing_machines, former_machines};
use castrum_provider::{Observation, Provider};
use castrum_provider_sim::World;

use super::context::Context;
use super::environment::{mixes_environments, needs_real_time};
use super::error::{Error, ErrorClass};
use super::providers::{self, OpenError, Place};
use super::safeguards::verify_identity;
use crate::reconcile::Sites;

impl Context {
    /// The places that anything of the cluster may be in. A place that cannot be had is an error, and never left out.
    pub(super) async fn sites(&self, lock: &Lock) -> Result<Sites, Error> {
        self.refuse_unknown(lock)?;
        let world = World::new(lock.pins.cluster_id.clone());
        let mut sites = Sites::default();
        for (name, site) in &self.blueprint.sites {
            if needs_real_time(self, &site.provider) {
                let text = format!("sites.{name}: `{}` lives in real time", site.provider);
                return Err(Error::new(ErrorClass::InvalidBlueprint, text)
                    .hint("a blueprint with a simulated site has no sites with executables"));
            }
            let opened = self.open(name, site, lock, &world).await;
            let provider = opened.map_err(|error| self.unopened(name, error))?;
            sites.0.insert(name.clone(), Arc::clone(&provider));
            verify_identity(&mut sites, name, lock).await?;
            self.refuse_other_place(name, site, &provider, lock).await?;
        }
        for (name, pinned) in lock.pins.former_sites(&self.blueprint) {
            sites.0.insert(name.clone(), self.open_former(name, pinned, lock, &world).await?);
            verify_identity(&mut sites, name, lock).await?;
        }
        Ok(sites)
    }

    /// The provider of a site that is declared no more.
    async fn open_former(
        &self,
        name: &SiteName,
        pinned: &LockedSite,
        lock: &Lock,
        world: &Arc<World>,
    ) -> Result<Arc<dyn Provider>, Error> {
        if mixes_environments(self, &pinned.provider) {
            let provider = &pinned.provider;
            let text = format!("the site `{name}`, which is declared no more, has the provider `{provider}`");
            return Err(other_place(text, name).hint("simulated nodes and real ones are no one cluster"));
        }
        let opened = self.open(name, &as_declared(pinned), lock, world).await;
        opened.map_err(|error| {
            let lead = format!("the site `{name}`, which is declared no more and may hold something still: ");
            let remedy = format!("if it is gone for good, with all that was there: `castrum forget {name}`");
            error.into_error(&lead).hint(remedy)
        })
    }

    async fn open(
        &self,
        name: &SiteName,
        site: &Site,
        lock: &Lock,
        world: &Arc<World>,
    ) -> Result<Arc<dyn Provider>, OpenError> {
        let mut settings = site.settings.clone();
        if site.provider == providers::SIM {
            // Each command is a process of its own, so the world has to be kept between them.
            let kept = self.project.work_dir().join("world.json").display().to_string();
            settings.entry("state".to_owned()).or_insert_with(|| kept.into());
        }
        let path = |node: &NodeName| ResourcePath::machine(name, node);
        let place = Place {
            cluster: &lock.pins.cluster_id,
            site: name,
            settings: &settings,
            machines: existing_machines(&self.blueprint, &lock.pins.sites, name),
            former: former_machines(&self.blueprint, &lock.pins.sites, name),
            known: lock
                .pins
                .sites
                .get(name)
                .into_iter()
                .flat_map(|pinned| pinned.hosts.keys())
                .map(path)
                .collect(),
            listening: listening_ports(&self.blueprint, &self.stack, &lock.pins, name),
            conflicts: conflicting_software(&self.blueprint, &self.stack, &lock.pins, name),
            container_ranges: container_ranges(&self.blueprint, &self.stack),
            world,
        };
        Ok(providers::open(&site.provider, place).await?.provider)
    }

    /// Why a site has no provider, at its place in the blueprint.
    fn unopened(&self, site: &SiteName, error: OpenError) -> Error {
        let OpenError::Missing(missing) = error else { return error.into_error(&format!("site `{site}`: ")) };
        let problem = Problem {
            keys: ["sites", site.as_str(), "provider"].map(str::to_owned).into(),
            message: missing.to_string(),
            code: Code::UnknownReference,
            hint: Some(providers::missing_hint()),
        };
        self.invalid(&[problem])
    }

    /// Refuses a site that is another place by now under the name that it had: what is in the former one would not be seen.
    async fn refuse_other_place(
        &self,
        name: &SiteName,
        site: &Site,
        provider: &Arc<dyn Provider>,
        lock: &Lock,
    ) -> Result<(), Error> {
        let Some(pinned) = lock.pins.sites.get(name).filter(|pinned| !pinned.is_as(site)) else {
            return Ok(());
        };
        if pinned.provider != site.provider {
            let text = format!(
                "the site `{name}` has the provider `{}`, and was applied with `{}`: what is there would not be seen any more",
                site.provider, pinned.provider
            );
            return Err(other_place(text, name));
        }
        // Other settings of the same place are a change like any other.
        let now = look(name, Arc::clone(provider)).await;
        if !now.seen.is_empty() || !now.blind.is_empty() {
            return Ok(());
        }
        let world = World::new(lock.pins.cluster_id.clone());
        let former = self.open(name, &as_declared(pinned), lock, &world).await;
        let former = look(name, former.map_err(|error| error.into_error(&format!("site `{name}`: ")))?).await;
        if former.seen.is_empty() && former.blind.is_empty() {
            return Ok(());
        }
        let text = format!(
            "nothing of the cluster is in the site `{name}` by the settings that it has now, and by those that were applied there may be"
        );
        Err(other_place(text, name))
    }

    /// Refuses a site that only got another name: all nodes would be made anew for it.
    pub(super) fn refuse_renamed(&self, lock: Option<&Lock>) -> Result<(), Error> {
        let Some(lock) = lock else { return Ok(()) };
        let mut new = self.blueprint.sites.iter().filter(|(name, _)| !lock.pins.sites.contains_key(*name));
        // What tells sites of machines that were lent from each other is the machines alone.
        let shares = |name: &SiteName, pinned: &LockedSite| {
            let groups = self.blueprint.groups.values().filter(|group| group.site == *name);
            let mut listed = groups.flat_map(|group| &group.machines);
            pinned.hosts.is_empty()
                || listed.any(|machine| pinned.hosts.values().any(|known| known.door() == machine.door()))
        };
        let former = |name: &SiteName, site: &Site| {
            let mut former = lock.pins.former_sites(&self.blueprint);
            former.find(|(_, pinned)| pinned.is_as(site) && shares(name, pinned))
        };
        let Some((new, former)) = new.find_map(|(name, site)| Some((name, former(name, site)?.0))) else {
            return Ok(());
        };
        let text = format!(
            "the site `{new}` is declared as `{former}` was: for the name alone, all that is there would be made anew"
        );
        Err(Error::new(ErrorClass::Refused, text).hint(format!("call it `{former}` again")).hint(format!(
            "to move nodes all the same, declare both sites and `castrum apply`; then leave `{former}` out"
        )))
    }

    /// Refuses a lock file that tells of a site and not how it is reached, as earlier versions wrote it.
    fn refuse_unknown(&self, lock: &Lock) -> Result<(), Error> {
        let known = |site: &&SiteName| {
            self.blueprint.sites.contains_key(*site) || lock.pins.sites.contains_key(*site)
        };
        let mut made = lock.state.applied_machines().values().map(|made| &made.site);
        let Some(site) = made.find(|site| !known(site)) else { return Ok(()) };
        let text = format!("machines were made in the site `{site}`, which the blueprint declares no more");
        Err(Error::new(ErrorClass::Refused, text)
            .hint("declare it again, without groups if you like, and `castrum apply`; then it can go")
            .hint(format!("if it is gone for good, with all that was there: `castrum forget {site}`")))
    }
}

fn as_declared(pinned: &LockedSite) -> Site {
    Site { provider: pinned.provider.clone(), settings: pinned.settings.clone() }
}

async fn look(name: &SiteName, provider: Arc<dyn Provider>) -> Observation {
    Sites(BTreeMap::from([(name.clone(), provider)])).observe().await
}

fn other_place(text: String, name: &SiteName) -> Error {
    Error::new(ErrorClass::Refused, text)
        .hint("declare the former place as it was, and the other one as a site of another name: then nodes move")
        .hint("or take the blueprint back, and `castrum destroy` first")
        .hint(format!("if the former place is gone for good, with all that was there: `castrum forget {name}`"))
}
