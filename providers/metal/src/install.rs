//! Takes one host through the boot stages, to install or erase its root disk.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use castrum_image::{BuiltImage, DiskFile, Seed};
use castrum_imager::{Event, Hardware, Install, Instruction};
use castrum_model::names::Digest;
use castrum_provider::{BootDevice, BootStage, Failure, PowerState, Progress, StageTime, UserData, now};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::bmc::{Bmc, BootOverride};
use crate::boot_server::Session;
use crate::disks::{self, Ownership};
use crate::http::Signal;
use crate::netplan::network_config;
use crate::rack::Rack;
use crate::settings::{BootMethod, DhcpMode};
use crate::store::{Phase, Record};

const SSH_PORT: u16 = 22;
const SSH_POLL: Duration = Duration::from_millis(500);
const SSH_ATTEMPT: Duration = Duration::from_secs(3);

/// The node image and the first boot's configuration.
#[derive(Clone, Copy)]
pub struct Payload<'a> {
    pub image: &'a DiskFile,
    pub is_vendor_image: bool,
    pub user_data: Option<&'a UserData>,
}

#[derive(Clone, Copy)]
enum Task<'a> {
    Install(Payload<'a>),
    Erase,
}

/// One attempt to install or erase a host. The caller holds the machine's lock.
pub struct Attempt<'a> {
    pub rack: &'a Rack,
    pub bmc: &'a Bmc,
    pub record: &'a mut Record,
    pub progress: Progress,
}

pub fn user_data_digest(user_data: Option<&UserData>) -> Option<Digest> {
    user_data.map(|text| Digest::of(text.expose().as_bytes()))
}

/// Rewrites a failure so that it starts with the host and the stage.
pub fn at_stage(host: &str, stage: BootStage, failure: Failure) -> Failure {
    let cause = failure.message.trim_prefix(&format!("host `{host}`: "));
    Failure { message: format!("host `{host}` failed at stage `{stage}`: {cause}"), ..failure }
}

fn imager_failure(task: Task<'_>, message: &str) -> Failure {
    let message: String = message.chars().filter(|c| !c.is_control()).collect();
    let hint = match task {
        Task::Install(Payload { image, .. }) => format!(
            "check the disk and the network; if the image is damaged, delete `{}` to rebuild it",
            image.path.parent().unwrap_or(&image.path).display()
        ),
        Task::Erase => "set `eraseOnDestroy: false` to release the host without erasing".to_owned(),
    };
    Failure::invalid(format!("the imager failed: {message}")).with_hint(hint)
}

impl Attempt<'_> {
    pub async fn install(mut self, imager: &BuiltImage, payload: Payload<'_>) -> Result<(), Failure> {
        let result = async {
            // The session stays open for the first boot, in case the BMC selects the network again.
            let _session = self.run_imager(imager, Task::Install(payload)).await?;
            self.boot_node().await
        };
        let result = result.await;
        self.finish(result)
    }

    /// Continues an installation whose image is on the disk.
    pub async fn resume(mut self) -> Result<(), Failure> {
        self.record.failure = None;
        let result = self.boot_node().await;
        self.finish(result)
    }

    /// Erases the root disk, and leaves the host powered off.
    pub async fn erase(mut self, imager: &BuiltImage) -> Result<(), Failure> {
        if self.record.has_image() {
            self.record.phase = Phase::Claimed;
        }
        let result = async {
            let _session = self.run_imager(imager, Task::Erase).await?;
            self.stop_imager().await
        };
        let result = result.await;
        self.finish(result)
    }

    fn finish(self, result: Result<(), Failure>) -> Result<(), Failure> {
        let result = result.map_err(|failure| at_stage(&self.record.host.name, self.next_stage(), failure));
        // A retryable failure counts as an interruption, so that the retry keeps an image that is already written.
        let permanent = result.as_ref().err().filter(|failure| !failure.class.is_retryable());
        self.record.failure = permanent.map(|failure| failure.message.clone());
        result.and(self.save())
    }

    fn save(&self) -> Result<(), Failure> {
        self.rack.store.save(self.record)
    }

    fn uses_virtual_media(&self) -> bool {
        self.record.host.boot == BootMethod::VirtualMedia
    }

    fn next_stage(&self) -> BootStage {
        let pending = self.record.log.stages.iter().find(|stage| stage.at.is_none());
        pending.map_or(BootStage::Power, |pending| pending.stage)
    }

    /// Records `stage`, and returns whether it is new. Drops earlier stages that the host skipped: for example, a
    /// network card with iPXE in its ROM needs no TFTP.
    fn reach(&mut self, stage: BootStage, message: &str) -> Result<bool, Failure> {
        let stages = &mut self.record.log.stages;
        let Some(pending) = stages.iter_mut().find(|entry| entry.stage == stage && entry.at.is_none()) else {
            return Ok(false);
        };
        pending.at = Some(now());
        stages.retain(|entry| entry.at.is_some() || entry.stage > stage);
        self.progress.reached(stage, message);
        self.save().map(|()| true)
    }

    /// Boots the imager, and waits until it has carried out `task`.
    async fn run_imager(&mut self, imager: &BuiltImage, task: Task<'_>) -> Result<Session, Failure> {
        use BootStage::{CloudInit, Dhcp, Http, ImageWritten, Imager, Kernel, Power, Tftp};
        let (mut stages, device) = if self.uses_virtual_media() {
            (vec![Power, Http, Imager], BootDevice::Cd)
        } else {
            (vec![Power, Dhcp, Tftp, Http, Kernel, Imager], BootDevice::Network)
        };
        stages.push(ImageWritten);
        if matches!(task, Task::Install(_)) {
            stages.push(CloudInit);
        }
        self.record.log.stages = stages.into_iter().map(|stage| StageTime { stage, at: None }).collect();
        self.record.log.console.clear();
        self.save()?;

        let Rack { site, store, servers, .. } = self.rack;
        self.bmc.force_off().await?;
        let mut session = servers.session(site, store, imager, &self.record.host).await?;
        if self.uses_virtual_media() {
            self.bmc.insert_media(&session.iso_url()).await?;
        }
        let result = async {
            self.select(device).await?;
            self.bmc.power_on().await?;
            self.reach(Power, "powered on")?;
            self.follow_imager(&mut session, task).await
        };
        let result = result.await;
        session.end_imaging();
        if result.is_err() {
            // Best effort: the first failure is the one to report. After a timeout, the host stays on for inspection.
            if self.record.phase == Phase::Claimed && self.next_stage() > Imager {
                // A refused erase must fail again, instead of releasing the host with its data.
                let stopped = self.stop_imager().await;
                self.record.controls_power = stopped.is_err() || matches!(task, Task::Erase);
            } else if self.uses_virtual_media() {
                let _ = self.bmc.eject_media().await;
            }
        }
        result.map(|()| session)
    }

    async fn follow_imager(&mut self, session: &mut Session, task: Task<'_>) -> Result<(), Failure> {
        let limit = self.rack.site.stage_timeout.0;
        let mut deadline = Instant::now() + limit;
        let mut written = 0;
        let mut is_instructed = false;

        loop {
            let Ok(Some(signal)) = timeout_at(deadline, session.signals.recv()).await else {
                return Err(self.timed_out(session));
            };

            let mut has_advanced = false;
            match signal {
                Signal::Reached(stage) => has_advanced = self.reach(stage, "booting the imager")?,
                Signal::Hardware(hardware, reply) => {
                    has_advanced = self.record_hardware(&hardware)?;
                    let instruction = self.instruct(&hardware, task, session);
                    let abort = |failure: Failure| Instruction::Abort { reason: failure.message };
                    let _ = reply.send(instruction.clone().unwrap_or_else(abort));
                    instruction?;
                    is_instructed = true;
                }
                Signal::Imager(Event::Log { line }) => {
                    self.record.add_line(&line);
                    self.save()?;
                }
                Signal::Imager(Event::Written { bytes, total }) => {
                    has_advanced = bytes > written;
                    written = bytes;
                    let action =
                        if matches!(task, Task::Erase) { "erasing the disk" } else { "writing the image" };
                    self.progress.report(&format!("{action}: {} of {} MiB", bytes >> 20, total >> 20));
                }
                Signal::Imager(Event::Failed { message, dmesg }) => {
                    for line in dmesg.iter().chain([&message]) {
                        self.record.add_line(line);
                    }
                    return Err(imager_failure(task, &message));
                }
                Signal::Imager(Event::Done) if !is_instructed => {}
                Signal::Imager(Event::Done) => {
                    if matches!(task, Task::Erase) {
                        return self.reach(BootStage::ImageWritten, "the disk is erased").map(drop);
                    }
                    self.record.phase = Phase::Written;
                    return self.reach(BootStage::ImageWritten, "restarting from the disk").map(drop);
                }
            }

            if has_advanced {
                deadline = Instant::now() + limit;
            }
        }
    }

    /// Adds the imager's report to the boot log. Returns whether the host has reached a new stage.
    fn record_hardware(&mut self, hardware: &Hardware) -> Result<bool, Failure> {
        let memory = hardware.memory_bytes >> 20;
        let summary = format!("{} CPUs, {memory} MiB of memory, address {}", hardware.cpus, hardware.address);
        let has_advanced = self.reach(BootStage::Imager, &summary)?;

        for disk in &hardware.disks {
            self.record.add_line(&format!("disk {} holds {}", disks::describe(disk), disk.contents));
        }
        Ok(has_advanced)
    }

    /// Chooses the disk, and records it before the imager may write to it.
    fn instruct(
        &mut self,
        hardware: &Hardware,
        task: Task<'_>,
        session: &Session,
    ) -> Result<Instruction, Failure> {
        let record = &mut *self.record;
        let unfinished = record.phase == Phase::Writing;
        let ownership = Ownership { cluster: &record.cluster, disk: record.disk.as_ref(), unfinished };

        let (disk, instruction) = match task {
            Task::Erase => {
                let disk = disks::disk_to_erase(&hardware.disks, ownership)?;
                (disk, Instruction::Erase { disk: disk.name.clone() })
            }
            Task::Install(Payload { image, is_vendor_image, user_data }) => {
                let mut bond_ports = record.host.network.bond.iter().flat_map(|bond| &bond.macs);
                if let Some(missing) = bond_ports.find(|mac| !hardware.macs.contains(&mac.to_string())) {
                    let message =
                        format!("the host has no port {missing}; ports: {}", hardware.macs.join(", "));
                    return Err(Failure::invalid(message).with_hint("correct `network.bond.macs`"));
                }

                let disk = disks::root_disk(&record.host, &hardware.disks, image.disk_bytes, ownership)?;
                let seed = Seed {
                    instance_id: &record.incarnation,
                    hostname: record.node.as_str(),
                    user_data,
                    network_config: network_config(&record.host),
                };
                session.offer_image(image.path.clone(), seed.to_volume()?);
                record.user_data = user_data_digest(user_data);
                record.address = Some(hardware.address);

                let install = Install {
                    disk: disk.name.clone(),
                    image_sha256: image.sha256.to_string(),
                    image_bytes: image.disk_bytes,
                    cluster: record.cluster.to_string(),
                    keep_partition_guids: is_vendor_image,
                };
                (disk, Instruction::Install(install))
            }
        };

        record.add_line(&format!("root disk: {}", disks::describe(disk)));
        record.disk = Some(disk.clone());
        record.phase = Phase::Writing;
        self.save().map(|()| instruction)
    }

    async fn select(&self, device: BootDevice) -> Result<(), Failure> {
        let persistent = device == BootDevice::Disk;
        let firmware = self.record.host.firmware;
        self.bmc.set_boot(BootOverride { device, persistent, firmware }).await
    }

    async fn stop_imager(&self) -> Result<(), Failure> {
        self.bmc.force_off().await?;
        if self.uses_virtual_media() {
            self.bmc.eject_media().await?;
        }
        self.select(BootDevice::Disk).await
    }

    /// Restarts the host from its disk, and waits for the installed system.
    async fn boot_node(&mut self) -> Result<(), Failure> {
        if self.record.phase == Phase::Written || self.bmc.power_state().await? == PowerState::Off {
            self.stop_imager().await?;
            self.record.phase = Phase::Booting;
            self.save()?;
            self.bmc.power_on().await?;
        }
        let address = self.await_system().await?;
        self.record.phase = Phase::Installed;
        self.reach(BootStage::CloudInit, &format!("SSH answers at {address}")).map(drop)
    }

    /// Waits until the installed system answers SSH, and returns its address.
    pub async fn await_system(&self) -> Result<Ipv4Addr, Failure> {
        let address = self.record.address.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let limit = self.rack.site.boot_timeout;
        self.progress.report(&format!("waiting for SSH at {address}"));
        if timeout(limit.0, await_ssh((address, SSH_PORT).into())).await.is_err() {
            let message = format!("the installed system did not answer SSH at {address} within {limit}");
            let network = match self.record.host.network.address {
                Some(_) => "the host's `network` settings match its switch port",
                None => "the DHCP server always gives the host the same address",
            };
            let hint = format!(
                "check on the BMC's console that the host boots from the root disk, and that {network}"
            );
            return Err(Failure::invalid(message).with_hint(hint));
        }
        Ok(address)
    }

    /// The failure of a host that did not reach its next stage. It is not retryable, because a retry would only
    /// restart the host in a loop.
    fn timed_out(&self, session: &Session) -> Failure {
        let site = &self.rack.site;
        let mac = &self.record.host.boot_mac;
        let endpoint = session.endpoint();

        let (missing, hint) = match self.next_stage() {
            BootStage::Dhcp => {
                let unlisted_macs = session.unlisted_macs().join(", ");
                let seen = if unlisted_macs.is_empty() { unlisted_macs } else { format!("; requests came from {unlisted_macs}") };
                let hint = format!(
                    "check `bootMac`, that the port is on the network of `{}`, and that the BMC really boots the host by \
                    PXE{seen}",
                    site.interface
                );
                (format!("no DHCP request came from {mac}"), hint)
            }
            BootStage::Tftp if site.dhcp == DhcpMode::Proxy => (
                "the host asked for an address, but requested no boot file".to_owned(),
                "check that the network's DHCP server answers the host and names no boot file, or use `dhcp: server`; \
                allow UDP ports 69 and 4011 on this machine"
                    .to_owned(),
            ),
            BootStage::Tftp => (
                "the host asked for an address, but requested no boot file".to_owned(),
                "use `dhcp: proxy` if the network has a DHCP server; allow UDP port 69 on this machine".to_owned(),
            ),
            BootStage::Http if self.uses_virtual_media() => (
                "the BMC did not request the virtual CD".to_owned(),
                format!("check that the BMC can reach {endpoint}"),
            ),
            BootStage::Http | BootStage::Kernel => (
                "iPXE did not download the imager".to_owned(),
                format!("check that the host can reach {endpoint}, and that Secure Boot is off"),
            ),
            BootStage::Imager => (
                "the imager did not report".to_owned(),
                format!(
                    "check on the BMC's console that the imager runs; check `bootMac`, and that the host can reach \
                    {endpoint} with its `network` settings"
                ),
            ),
            _ => ("the imager made no progress".to_owned(), "check the host's disk and network link".to_owned()),
        };

        Failure::invalid(format!("{missing} within {}", site.stage_timeout)).with_hint(hint)
    }
}

async fn await_ssh(address: SocketAddr) {
    loop {
        let mut banner = [0; 4];
        let greeting = async { TcpStream::connect(address).await?.read_exact(&mut banner).await };
        if matches!(timeout(SSH_ATTEMPT, greeting).await, Ok(Ok(_))) && banner == *b"SSH-" {
            return;
        }
        sleep(SSH_POLL).await;
    }
}
