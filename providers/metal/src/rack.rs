//! The hosts of one site: decides what `observe`, `ensure` and `remove` do with each.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use castrum_image::{BuiltImage, DiskFile, DiskFormat, ImageCache, Recipe, Target};
use castrum_model::names::{NodeName, ResourcePath};
use castrum_model::os::Architecture;
use castrum_provider::{
    BootStage, Change, EnsureRequest, EnsureResponse, Failure, Hello, ImageSpec, MachineSpec,
    ObservedMachine, ObservedResource, PowerState, Progress, RemoveOutcome,
};

use crate::blocking::blocking;
use crate::bmc::{Bmc, BmcSettings};
use crate::boot_server::BootServers;
use crate::disks;
use crate::install::{Attempt, Payload, at_stage, user_data_digest};
use crate::settings::{BootMethod, Host, Site};
use crate::store::{Phase, Record, Store};

/// The release whose kernel runs the imager, unless the site names a directory.
const IMAGER_RELEASE: &str = castrum_model::os::RELEASE;
/// How long `observe` waits for a BMC, so that a hung BMC does not delay the other hosts.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an operating system may take to shut down before its power is cut.
pub const SHUTDOWN_GRACE: Duration = Duration::from_mins(1);

pub struct Rack {
    pub site: Site,
    pub store: Store,
    pub servers: BootServers,
    /// The blueprint's hosts.
    pub hosts: BTreeMap<NodeName, Host>,
    base_dir: PathBuf,
    /// By host name. A [`Bmc`] is reused because it remembers a refused password.
    bmcs: Mutex<BTreeMap<String, (BmcSettings, Arc<Bmc>)>>,
}

impl Rack {
    pub fn open(hello: Hello) -> Result<Self, Failure> {
        let site = Site::parse(&hello.settings)?;
        let base_dir = hello.base_dir.unwrap_or_default();
        let hosts = hello.hosts.into_iter().map(|(node, host)| Ok((node, Host::parse(&host)?)));
        Ok(Self {
            store: Store { dir: base_dir.join(&site.state_dir), cluster: hello.cluster, site: hello.site },
            site,
            servers: BootServers::default(),
            hosts: hosts.collect::<Result<_, Failure>>()?,
            base_dir,
            bmcs: Mutex::default(),
        })
    }

    pub fn bmc(&self, host: &Host) -> Result<Arc<Bmc>, Failure> {
        let mut bmcs = self.bmcs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, bmc)) = bmcs.get(&host.name).filter(|(settings, _)| *settings == host.bmc) {
            return Ok(bmc.clone());
        }
        let bmc = Arc::new(Bmc::new(&host.name, &host.bmc, &self.base_dir)?);
        bmcs.insert(host.name.clone(), (host.bmc.clone(), bmc.clone()));
        Ok(bmc)
    }

    /// The blueprint's settings for a recorded host, or the recorded ones if the blueprint no longer lists its BMC.
    pub fn current_settings<'a>(&'a self, record: &'a Record) -> &'a Host {
        let is_listed =
            |host: &&Host| host.name == record.host.name && host.bmc.has_same_url(&record.host.bmc);
        self.hosts.values().find(is_listed).unwrap_or(&record.host)
    }

    pub async fn observe(&self, record: &Record) -> ObservedResource {
        if record.phase != Phase::Installed {
            return observed(record, PowerState::Unknown);
        }
        let power = async { self.bmc(self.current_settings(record))?.power_state().await };
        let note = match tokio::time::timeout(OBSERVE_TIMEOUT, power).await {
            Ok(Ok(power)) => return observed(record, power),
            Ok(Err(failure)) => failure.message,
            Err(_) => format!("host `{}`: the BMC does not answer", record.host.name),
        };
        eprintln!("{note}");
        ObservedResource { note: Some(note), ..observed(record, PowerState::Unknown) }
    }

    /// The compressed node image. Builds or downloads it unless it is cached.
    pub async fn node_image(spec: &ImageSpec) -> Result<DiskFile, Failure> {
        let spec = spec.clone();
        let progress = Progress::current();
        blocking(move || {
            ImageCache::default()
                .disk(&spec, Target::Metal, DiskFormat::RawZstd, &|step| progress.report(step))
        })
        .await
    }

    /// The site's `imager` directory, if it has one.
    pub fn exported_imager(&self) -> Result<Option<BuiltImage>, Failure> {
        self.site.imager.as_ref().map(|dir| BuiltImage::open(&self.base_dir.join(dir))).transpose()
    }

    /// The kernel and the boot loaders for the imager. Builds them unless they are cached.
    pub async fn imager(&self, progress: Progress) -> Result<BuiltImage, Failure> {
        if let Some(imager) = self.exported_imager()? {
            return Ok(imager);
        }
        let recipe = Recipe::new(IMAGER_RELEASE, Architecture::Amd64, Target::Metal)?;
        blocking(move || ImageCache::default().build(&recipe, &|step| progress.report(step))).await
    }

    /// The host of a machine, unless the spec asks for something that a physical server cannot have.
    pub fn host_of(spec: &MachineSpec) -> Result<Host, Failure> {
        let Some(host) = &spec.host else {
            return Err(Failure::invalid(format!("node {} has no host", spec.node))
                .with_hint("list the group's servers under `machines`"));
        };
        if !spec.disks.is_empty() {
            let message = format!("host `{}`: the `metal` provider cannot add disks", host.name);
            return Err(Failure::unsupported(message).with_hint("remove `disks` from the group"));
        }
        Host::parse(host)
    }

    pub async fn ensure(
        &self,
        request: &EnsureRequest,
        spec: &MachineSpec,
    ) -> Result<EnsureResponse, Failure> {
        let node = &spec.node;
        let host = Self::host_of(spec)?;
        let _lock = self.store.lock_machine(node.as_str()).await?;
        self.store.check_owner(node, &host)?;
        let existing = self.store.machine(node.as_str())?;
        if let Some(record) = &existing {
            check_same_host(record, &host)?;
            self.check_same_bmc(record, &host)?;
        }
        let at_power = |failure| at_stage(&host.name, BootStage::Power, failure);
        let bmc = self.bmc(&host).map_err(at_power)?;
        let power = bmc.power_state().await.map_err(at_power)?;
        let progress = Progress::current();
        let digest = request.spec.digest();
        let user_data = request.user_data.as_ref();
        let response =
            |change, record: &Record| EnsureResponse { change, resource: observed(record, PowerState::On) };

        // Castrum sends no user data for a node that has joined, so such a node must keep its disk.
        let keeps_disk = |record: &Record| {
            let was_interrupted = record.failure.is_none()
                && record.user_data == user_data_digest(user_data)
                && installed_setting_changed(record, &host).is_none();
            record.phase == Phase::Installed
                || (record.has_image() && (user_data.is_none() || was_interrupted))
        };
        if let Some(mut record) = existing.clone().filter(keeps_disk) {
            check_installed_settings(&record, &host)?;
            let is_unchanged = record.spec == digest && power == PowerState::On;
            record.spec = digest;
            record.host = host.clone();
            if record.phase != Phase::Installed {
                Attempt { rack: self, bmc: &bmc, record: &mut record, progress }.resume().await?;
                let change = if user_data.is_some() { Change::Created } else { Change::Changed };
                return Ok(response(change, &record));
            }
            if is_unchanged {
                return Ok(response(Change::Unchanged, &record));
            }
            self.store.save(&record)?;
            if power != PowerState::On {
                bmc.power_on().await.map_err(at_power)?;
                // The firmware alone can outlast `timeouts.boot`, which starts when this call returns.
                let attempt = Attempt { rack: self, bmc: &bmc, record: &mut record, progress };
                let booted = attempt.await_system().await;
                booted.map_err(|failure| at_stage(&host.name, BootStage::CloudInit, failure))?;
            }
            return Ok(response(Change::Changed, &record));
        }

        let controls_power =
            existing.is_some_and(|record| record.controls_power && record.host.bmc.has_same_url(&host.bmc));
        if power != PowerState::Off && !host.overwrite_disk && !controls_power {
            let failure = Failure::not_owned("the host is powered on, so it may be in use");
            let hint = "power it off, or set `overwriteDisk: true` on the host to restart and overwrite it";
            return Err(at_power(failure.with_hint(hint)));
        }
        let name = spec.image.as_deref().unwrap_or_default();
        let image_spec = self.store.image(name)?.ok_or_else(|| {
            Failure::not_ready(format!("host `{}`: the image `{name}` is not ready", host.name))
        })?;
        let image = Self::node_image(&image_spec).await?;
        let imager = self.imager(progress.clone()).await?;
        let payload = Payload { image: &image, is_vendor_image: image_spec.source.is_some(), user_data };
        let mut record = self.store.claim(node, &host, digest).await?;
        Attempt { rack: self, bmc: &bmc, record: &mut record, progress }.install(&imager, payload).await?;
        Ok(response(Change::Created, &record))
    }

    /// The failure with which [`Self::ensure`] would refuse the settings `host` for the installed `node`. An unreadable
    /// record gives `None`, because `observe` reports it.
    pub fn refusal(&self, node: &NodeName, host: &Host) -> Option<Failure> {
        let record =
            self.store.machine(node.as_str()).ok()?.filter(|record| record.phase == Phase::Installed)?;
        check_same_host(&record, host)
            .and_then(|()| self.check_same_bmc(&record, host))
            .and_then(|()| check_installed_settings(&record, host))
            .err()
    }

    /// Once the imager has written to a host, its BMC is known to be the right one. A new URL might lead to another server.
    fn check_same_bmc(&self, record: &Record, host: &Host) -> Result<(), Failure> {
        if record.disk.is_none() || record.host.bmc.has_same_url(&host.bmc) {
            return Ok(());
        }
        let name = &host.name;
        let recorded = &record.host.bmc.url;
        let message =
            format!("host `{name}` was installed through the BMC `{recorded}`, but `bmc.url` names another");
        let hint = format!(
            "undo the change; if the BMC has moved, also write its new URL to `{}`",
            self.store.record_path(record).display()
        );
        Err(Failure::not_owned(message).with_hint(hint))
    }

    pub async fn remove(&self, node: &NodeName, progress: Progress) -> Result<RemoveOutcome, Failure> {
        let _lock = self.store.lock_machine(node.as_str()).await?;
        let Some(mut record) = self.store.machine(node.as_str())? else { return Ok(RemoveOutcome::Absent) };
        if record.controls_power {
            let host = self.current_settings(&record).clone();
            let bmc = self.bmc(&host)?;
            if host.erase_on_destroy && record.disk.is_some() {
                let imager = self.imager(progress.clone()).await?;
                record.host = host;
                Attempt { rack: self, bmc: &bmc, record: &mut record, progress }.erase(&imager).await?;
                record.disk = None;
            } else if record.phase == Phase::Installed {
                bmc.shut_down(SHUTDOWN_GRACE).await?;
            } else {
                bmc.force_off().await?;
                if record.host.boot == BootMethod::VirtualMedia {
                    // Best effort, because the installation may have failed on a BMC without virtual media.
                    let _ = bmc.eject_media().await;
                }
            }
        }
        self.store.release(record).map(|()| RemoveOutcome::Removed)
    }
}

fn check_same_host(record: &Record, host: &Host) -> Result<(), Failure> {
    if record.host.name == host.name && record.host.is_same_server(host) {
        return Ok(());
    }
    let node = &record.node;
    let former = &record.host.boot_mac;
    let message = format!(
        "host `{}`: node {node} is recorded on another server, whose `bootMac` is {former}",
        host.name
    );
    Err(Failure::invalid(message).with_hint("give the new server a new `name`"))
}

fn check_installed_settings(record: &Record, host: &Host) -> Result<(), Failure> {
    let Some(setting) = installed_setting_changed(record, host) else { return Ok(()) };
    let message = format!("host `{}`: `{setting}` cannot change on an installed host", host.name);
    let hint =
        format!("undo the change, or run `castrum node replace {}` to reinstall the host", record.node);
    Err(Failure::invalid(message).with_hint(hint))
}

/// A setting that differs from the installed system, and that only a new installation can apply.
fn installed_setting_changed(record: &Record, host: &Host) -> Option<&'static str> {
    let disk_differs = record.disk.as_ref().is_some_and(|disk| !disks::matches(&host.root_disk, disk));
    let changes = [
        ("network", host.network != record.host.network),
        ("bootMac", host.boot_mac != record.host.boot_mac),
        ("rootDisk", host.root_disk != record.host.root_disk && disk_differs),
    ];
    changes.into_iter().find_map(|(setting, changed)| changed.then_some(setting))
}

fn observed(record: &Record, power: PowerState) -> ObservedResource {
    let ready = record.phase == Phase::Installed;
    let interrupted = || format!("the installation of host `{}` is not complete", record.host.name);
    ObservedResource {
        path: ResourcePath::machine(&record.site, &record.node),
        id: record.host.name.clone(),
        // Without a spec, Castrum sends user data even if the node had joined before its disk was erased.
        spec: record.has_image().then(|| record.spec.clone()),
        ready,
        note: (!ready).then(|| record.failure.clone().unwrap_or_else(interrupted)),
        machine: ready.then(|| ObservedMachine {
            address: record.address.map(Into::into),
            public_address: None,
            power,
            created_at: record.created_at,
            incarnation: record.incarnation.clone(),
            instance: None,
        }),
        address: None,
    }
}

#[cfg(test)]
mod tests {
    use castrum_imager::Disk;
    use castrum_model::names::{ClusterId, Digest};
    use serde_json::{Value, json};

    use super::*;
    use crate::settings::tests::host;

    #[tokio::test]
    async fn refusal_of_an_installed_hosts_settings_is_known_without_its_bmc() {
        let dir = tempfile::tempdir().unwrap();
        let settings = [("stateDir".to_owned(), json!(dir.path()))].into();
        let rack =
            Rack::open(Hello::new(ClusterId::from_bytes([1; 6]), "rack".parse().unwrap(), settings)).unwrap();
        let node: NodeName = "agents-1".parse().unwrap();
        let refusal = |extra: &Value| rack.refusal(&node, &host(extra)).map(|failure| failure.message);
        let other_mac = json!({ "bootMac": "52:54:00:00:00:0B" });
        let other_bmc =
            json!({ "bmc": { "url": "ipmi://r2", "username": "admin", "password": "env:PASSWORD" } });

        assert_eq!(refusal(&other_mac), None);
        let record = rack.store.claim(&node, &host(&json!({})), Digest::of(b"")).await.unwrap();
        assert_eq!(refusal(&other_mac), None);

        rack.store.save(&Record { phase: Phase::Installed, disk: Some(Disk::default()), ..record }).unwrap();
        assert_eq!(refusal(&json!({})), None);
        assert!(refusal(&other_mac).unwrap().contains("`bootMac` cannot change"));
        assert!(refusal(&other_bmc).unwrap().contains("`bmc.url` names another"));
    }
}
