//! The places of a cluster, each with its provider: those that the blueprint declares, and those that it declares no more and that may
//! hold something still.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_config::blueprint::Site;
use castrum_config::document::{Code, Problem};
use castrum_config::overlaps::container_ranges;
use castrum_engine::engine::Sites;
use castrum_model::names::{NodeName, SiteName};
use castrum_planner::desired::{
    conflicting_software, existing_machines, former_machines, listening_ports, machine_path,
};
use castrum_planner::lock::{Lock, LockedSite};
use castrum_provider::{Observation, Provider};
use castrum_provider_sim::World;

use super::context::Context;
use super::fault::{Fault, code};
use super::places::{self, OpenError, Place};
use super::safeguards::verify_identity;

impl Context {
    /// The places that anything of the cluster may be in. A place that cannot be had is an error, and never left out.
    pub async fn sites(&self, lock: &Lock) -> Result<Sites, Fault> {
        self.refuse_unknown(lock)?;
        let world = World::new(lock.cluster.clone());
        let mut sites = Sites::default();
        for (name, site) in &self.blueprint.sites {
            if self.is_simulated() && site.provider != places::SIM && !places::is_built_in(&site.provider) {
                let text = format!("sites.{name}: `{}` lives in real time", site.provider);
                return Err(Fault::new(code::BLUEPRINT, text)
                    .hint("a blueprint with a simulated site has no sites with executables"));
            }
            let opened = self.open((name, site), lock, &world).await;
            let provider = opened.map_err(|error| self.unopened(name, error))?;
            sites.0.insert(name.clone(), Arc::clone(&provider));
            verify_identity(&mut sites, name, lock).await?;
            self.refuse_other_place((name, site), &provider, lock).await?;
        }
        for former in lock.former_sites(&self.blueprint) {
            sites.0.insert(former.0.clone(), self.open_former(former, lock, &world).await?);
            verify_identity(&mut sites, former.0, lock).await?;
        }
        Ok(sites)
    }

    /// The provider of a site that is declared no more.
    async fn open_former(
        &self,
        (name, pinned): (&SiteName, &LockedSite),
        lock: &Lock,
        world: &Arc<World>,
    ) -> Result<Arc<dyn Provider>, Fault> {
        if self.is_simulated() != (pinned.provider == places::SIM) {
            let provider = &pinned.provider;
            let text = format!("the site `{name}`, which is declared no more, has the provider `{provider}`");
            return Err(other_place(text, name).hint("simulated nodes and real ones are no one cluster"));
        }
        let opened = self.open((name, &as_declared(pinned)), lock, world).await;
        opened.map_err(|error| {
            let lead = format!("the site `{name}`, which is declared no more and may hold something still: ");
            let remedy = format!("if it is gone for good, with all that was there: `castrum forget {name}`");
            error.into_fault(&lead).hint(remedy)
        })
    }

    async fn open(
        &self,
        (name, site): (&SiteName, &Site),
        lock: &Lock,
        world: &Arc<World>,
    ) -> Result<Arc<dyn Provider>, OpenError> {
        let mut settings = site.settings.clone();
        if site.provider == places::SIM {
            // Each command is a process of its own, so the world has to be kept between them.
            let kept = self.project.work_dir().join("world.json").display().to_string();
            settings.entry("state".to_owned()).or_insert_with(|| kept.into());
        }
        let path = |node: &NodeName| machine_path(name, node);
        let place = Place {
            cluster: &lock.cluster,
            site: name,
            settings: &settings,
            machines: existing_machines(&self.blueprint, &lock.sites, name),
            former: former_machines(&self.blueprint, &lock.sites, name),
            known: lock.sites.get(name).into_iter().flat_map(|pinned| pinned.lent.keys()).map(path).collect(),
            listening: listening_ports(&self.blueprint, &self.stack, lock, name),
            conflicts: conflicting_software(&self.blueprint, &self.stack, lock, name),
            container_ranges: container_ranges(&self.blueprint, &self.stack),
            world,
        };
        Ok(places::open(&site.provider, place).await?.provider)
    }

    /// Why a site has no provider, at its place in the blueprint.
    fn unopened(&self, site: &SiteName, error: OpenError) -> Fault {
        let OpenError::Missing(missing) = error else { return error.into_fault(&format!("site `{site}`: ")) };
        let problem = Problem {
            keys: ["sites", site.as_str(), "provider"].map(str::to_owned).into(),
            message: missing.to_string(),
            code: Code::UnknownReference,
            hint: Some(places::missing_hint()),
        };
        self.invalid(&[problem])
    }

    /// Refuses a site that is another place by now under the name that it had: what is in the former one would not be seen.
    async fn refuse_other_place(
        &self,
        (name, site): (&SiteName, &Site),
        provider: &Arc<dyn Provider>,
        lock: &Lock,
    ) -> Result<(), Fault> {
        let Some(pinned) = lock.sites.get(name).filter(|pinned| !pinned.is_as(site)) else { return Ok(()) };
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
        let world = World::new(lock.cluster.clone());
        let former = self.open((name, &as_declared(pinned)), lock, &world).await;
        let former = look(name, former.map_err(|error| error.into_fault(&format!("site `{name}`: ")))?).await;
        if former.seen.is_empty() && former.blind.is_empty() {
            return Ok(());
        }
        let text = format!(
            "nothing of the cluster is in the site `{name}` by the settings that it has now, and by those that were applied there may be"
        );
        Err(other_place(text, name))
    }

    /// Refuses a site that only got another name: all nodes would be made anew for it.
    pub(super) fn refuse_renamed(&self, lock: Option<&Lock>) -> Result<(), Fault> {
        let Some(lock) = lock else { return Ok(()) };
        let mut new = self.blueprint.sites.iter().filter(|(name, _)| !lock.sites.contains_key(*name));
        // What tells sites of machines that were lent from each other is the machines alone.
        let shares = |name: &SiteName, pinned: &LockedSite| {
            let groups = self.blueprint.groups.values().filter(|group| group.site == *name);
            let mut listed = groups.flat_map(|group| &group.machines);
            pinned.lent.is_empty()
                || listed.any(|machine| pinned.lent.values().any(|known| known.door() == machine.door()))
        };
        let former = |name: &SiteName, site: &Site| {
            let mut former = lock.former_sites(&self.blueprint);
            former.find(|(_, pinned)| pinned.is_as(site) && shares(name, pinned))
        };
        let Some((new, former)) = new.find_map(|(name, site)| Some((name, former(name, site)?.0))) else {
            return Ok(());
        };
        let text = format!(
            "the site `{new}` is declared as `{former}` was: for the name alone, all that is there would be made anew"
        );
        Err(Fault::new(code::REFUSED, text).hint(format!("call it `{former}` again")).hint(format!(
            "to move nodes all the same, declare both sites and `castrum apply`; then leave `{former}` out"
        )))
    }

    /// Refuses a lock file that tells of a site and not how it is reached, as earlier versions wrote it.
    fn refuse_unknown(&self, lock: &Lock) -> Result<(), Fault> {
        let known =
            |site: &&SiteName| self.blueprint.sites.contains_key(*site) || lock.sites.contains_key(*site);
        let mut made = lock.machines.values().map(|made| &made.site);
        let Some(site) = made.find(|site| !known(site)) else { return Ok(()) };
        let text = format!("machines were made in the site `{site}`, which the blueprint declares no more");
        Err(Fault::new(code::REFUSED, text)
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

fn other_place(text: String, name: &SiteName) -> Fault {
    Fault::new(code::REFUSED, text)
        .hint("declare the former place as it was, and the other one as a site of another name: then nodes move")
        .hint("or take the blueprint back, and `castrum destroy` first")
        .hint(format!("if the former place is gone for good, with all that was there: `castrum forget {name}`"))
}
