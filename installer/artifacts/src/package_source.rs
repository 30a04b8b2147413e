//! Chooses between the machine's apt and Castrum's own client for a Debian mirror.

use std::collections::BTreeMap;
use std::env;

use castrum_model::names::ComponentName;
use castrum_model::package::LockedPackage;

use super::{Apt, ArtifactSpec, Cache, ListFreshness, Listener, Mirror, Result, fetch, resolve};

pub(crate) type Specs = BTreeMap<ComponentName, ArtifactSpec>;
pub(crate) type Locked = BTreeMap<ComponentName, Vec<LockedPackage>>;

/// The mirror that `make build` found in the build machine's apt configuration.
const DEFAULT_MIRROR: Option<&str> = option_env!("CASTRUM_DEFAULT_DEBIAN_MIRROR");

/// Resolves and downloads Debian packages.
#[derive(Debug)]
pub enum PackageSource {
    Apt(Apt),
    Mirror(Mirror),
}

impl PackageSource {
    /// Selects the first of: the blueprint's `mirror`, `CASTRUM_DEBIAN_MIRROR`, apt if it serves the default Debian
    /// release, and the default mirror. Does not run apt unless `specs` has Debian packages.
    pub async fn select(cache: &Cache, mirror: Option<&str>, specs: &Specs) -> Self {
        let variable = env::var("CASTRUM_DEBIAN_MIRROR").ok().filter(|url| !url.is_empty());
        let (named, apt) = (mirror.or(variable.as_deref()), Apt::default());
        if named.is_none()
            && specs.values().any(ArtifactSpec::is_deb)
            && apt.serves_default_release(cache).await
        {
            return Self::Apt(apt);
        }
        Self::Mirror(Mirror::new(named.or(DEFAULT_MIRROR).filter(|url| !url.is_empty())))
    }

    /// Pins the exact packages of each component, dependencies included, sorted by name.
    pub async fn resolve(&self, cache: &Cache, specs: &Specs, lists: ListFreshness) -> Result<Locked> {
        match self {
            Self::Apt(apt) => resolve(apt, cache, specs, lists).await,
            Self::Mirror(mirror) => mirror.resolve(cache, specs, lists).await,
        }
    }

    /// Downloads the archives in `specs`, and the packages in `locked`, which were resolved for the Debian `release`.
    pub async fn fetch(
        &self,
        cache: &Cache,
        release: Option<&str>,
        specs: &Specs,
        locked: &Locked,
        listener: Listener<'_>,
    ) -> Result<()> {
        match self {
            Self::Apt(apt) => {
                let apt = apt.for_release(cache, release, ListFreshness::Cached).await?;
                fetch(&apt, cache, specs, locked, listener).await
            }
            Self::Mirror(mirror) => mirror.fetch(cache, release, specs, locked, listener).await,
        }
    }
}
