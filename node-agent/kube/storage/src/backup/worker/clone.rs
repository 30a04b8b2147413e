//! Captures several volumes at one instant, as a power cut would leave them.
//!
//! The files are copied while the pods run. Under the freeze, only those that may have changed are copied again. An asynchronous
//! write can still be in flight then. Its pod cannot have seen it complete, so the clone is valid with or without it.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use castrum_kube_api::backups::{MAX_PAUSE_ANNOTATION, MODE_ANNOTATION};
use castrum_kube_runtime::status::describe;
use tokio::sync::{mpsc, oneshot};

use super::copy::TreeCopy;
use super::freeze::{Disturbed, Freeze, TooSlow};
use super::protocol::{BARRIERS, CloneReport, NoRoom, Source};
use super::scratch::{self, Scratch};
use super::{Args, POLL_INTERVAL};
use crate::volumes::flush::{Flush, tracks_changes};
use crate::volumes::location::FileLocation;
use crate::volumes::pods::Pods;
use crate::volumes::trash;
use crate::volumes::tree::{self, Cancellation};

const MAX_ATTEMPTS: usize = 3;
const MAX_PASSES: usize = 5;
/// After so short a pass, another one would gain nothing.
const SHORT_PASS: Duration = Duration::from_millis(200);
/// The time for pods to finish starting or ending. Between two freezes, it also lets their probes succeed.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The report and the directories of the clones, or why there are none, with a hint.
pub(super) type Captured = Result<(CloneReport, Vec<Scratch>), String>;
/// A capture sends here the means to wake it, and waits until the other nodes have come as far.
type Barrier = mpsc::UnboundedSender<oneshot::Sender<()>>;

pub(super) async fn capture(
    args: &Args,
    locations: Vec<FileLocation>,
    max_pause: Duration,
    barrier: Option<Barrier>,
) -> Result<Captured> {
    let requested = Instant::now();
    // The previous clones may still take room.
    scratch::sweep(&args.scratch_parents()).await;

    let inventory = args.inventory()?;
    let mut volumes = Vec::new();
    for location in &locations {
        let (FileLocation::LocalVolume(name) | FileLocation::PodMount { volume: name, .. }) = location else {
            bail!("only volumes can be cloned");
        };
        volumes.push((args.open(location)?.file, inventory.pool_for(name)?.to_owned()));
    }

    let captured = tree::in_thread(move |cancellation| {
        Capture { locations, max_pause, requested, barrier, cancellation }.run(volumes)
    });
    Ok(captured.await.map_err(|error| with_hint(&error)))
}

fn with_hint(error: &anyhow::Error) -> String {
    let cause = describe(error);
    if error.is::<NoRoom>() {
        format!("no room for a clone: {cause}")
    } else if error.is::<TooSlow>() {
        format!(
            "{cause}: allow more with the annotation {MAX_PAUSE_ANNOTATION}, or keep the volume on an XFS data disk"
        )
    } else {
        format!(
            "failed to clone the volume: {cause}: remove the cause, or accept live copies with the annotation {MODE_ANNOTATION}=live"
        )
    }
}

struct Capture<'a> {
    locations: Vec<FileLocation>,
    max_pause: Duration,
    requested: Instant,
    /// `None` unless other nodes clone at the same instant.
    barrier: Option<Barrier>,
    cancellation: &'a Cancellation,
}

impl Capture<'_> {
    /// Takes the open directory of each volume, and the pool for its clone.
    fn run(&self, volumes: Vec<(File, PathBuf)>) -> Result<(CloneReport, Vec<Scratch>)> {
        if let Some(report) = self.without_pods(&volumes)? {
            (0..BARRIERS).try_for_each(|_| self.await_peers())?;
            return Ok((report, Vec::new()));
        }

        let clones =
            volumes.into_iter().map(|(source, pool)| VolumeClone::new(source, &pool, self.cancellation));
        let mut clones = clones.collect::<Result<Vec<_>>>()?;
        let report = if self.barrier.is_some() {
            self.copy_with_peers(&mut clones)?
        } else {
            self.copy_alone(&mut clones)?
        };

        let finished = clones.into_iter().map(|clone| clone.copy.finish().map(|()| clone.scratch));
        Ok((report, finished.collect::<Result<_>>()?))
    }

    fn copy_alone(&self, clones: &mut [VolumeClone]) -> Result<CloneReport> {
        let mut attempts = 1;
        loop {
            self.copy_running(clones)?;
            match self.copy_frozen(clones) {
                Err(error) if error.is::<Disturbed>() && attempts < MAX_ATTEMPTS => sleep(SETTLE_TIME),
                report => return report,
            }
            attempts += 1;
        }
    }

    /// Only the controller can repeat this, because all nodes must.
    fn copy_with_peers(&self, clones: &mut [VolumeClone]) -> Result<CloneReport> {
        for _ in 1..BARRIERS {
            self.copy_running(clones)?;
            self.await_peers()?;
        }
        self.copy_frozen(clones)
    }

    fn await_peers(&self) -> Result<()> {
        let Some(barrier) = &self.barrier else { return Ok(()) };
        let (wake, woken) = oneshot::channel();
        ensure!(barrier.send(wake).is_ok() && woken.blocking_recv().is_ok(), "the backup was cancelled");
        Ok(())
    }

    /// Volumes that no pod mounts are read in place. A later pod cannot write without changing their fingerprints, because even
    /// the first write to a new mapping sets the file's time.
    fn without_pods(&self, volumes: &[(File, PathBuf)]) -> Result<Option<CloneReport>> {
        let deadline = Instant::now() + SETTLE_TIME;
        loop {
            let pods = Pods::mounting(&self.locations)?;
            if pods.uids.is_empty() {
                break;
            }
            if !pods.cgroups.is_empty() || Instant::now() > deadline {
                return Ok(None);
            }
            sleep(POLL_INTERVAL);
        }

        let mut sources = Vec::new();
        for (location, (source, _)) in self.locations.iter().zip(volumes) {
            let fingerprint = tree::walk(source, &mut |_| self.cancellation.check())?;
            sources.push(Source::Unmounted { location: location.clone(), fingerprint });
        }
        let report = CloneReport { delay: self.requested.elapsed(), pause: Duration::ZERO, sources };
        Ok(Pods::mounting(&self.locations)?.uids.is_empty().then_some(report))
    }

    /// Makes passes while they get shorter. Fails if the next one would not fit into the pause.
    fn copy_running(&self, clones: &mut [VolumeClone]) -> Result<()> {
        let mut last = self.running_pass(clones)?;
        for _ in 1..MAX_PASSES {
            if last < SHORT_PASS.min(self.max_pause) {
                break;
            }
            let previous = std::mem::replace(&mut last, self.running_pass(clones)?);
            if last > previous * 3 / 4 {
                break;
            }
        }
        ensure!(last < self.max_pause, TooSlow(self.max_pause));

        // A reflink waits until its file is flushed.
        for clone in clones.iter().filter(|clone| clone.has_reflinks) {
            rustix::fs::syncfs(&clone.source)?;
        }
        Ok(())
    }

    /// Returns the time of the steps that the frozen pass also has.
    fn running_pass(&self, clones: &mut [VolumeClone]) -> Result<Duration> {
        let flush = Flush::run(&self.locations, clones.iter().map(|clone| &clone.source))?;

        let started = Instant::now();
        for clone in clones {
            clone.update(&|file| flush.has_settled(file), &|| self.cancellation.check())?;
            tree::walk(&clone.source, &mut |_| self.cancellation.check())?;
        }
        Ok(started.elapsed())
    }

    fn copy_frozen(&self, clones: &mut [VolumeClone]) -> Result<CloneReport> {
        self.cancellation.check()?;
        let freeze = Freeze::begin(&self.locations, self.max_pause)?;
        // The clones of all nodes show this instant, at which all their pods are frozen.
        self.await_peers()?;
        let check = || self.cancellation.check().and_then(|()| freeze.check_time());

        let copied =
            clones.iter_mut().map(|clone| clone.update(&|_| false, &check)).collect::<Result<Vec<_>>>()?;

        // This also notices a pod that came and went, and writers that are no pods of this node.
        for (clone, copied) in clones.iter().zip(copied) {
            let current = tree::walk(&clone.source, &mut |_| check())?;
            ensure!(copied == Some(current), Disturbed("files have changed although the pods were frozen"));
        }
        freeze.verify()?;

        let sources = clones.iter().map(|clone| Source::Clone(clone.scratch.path.clone())).collect();
        Ok(CloneReport { delay: freeze.started - self.requested, pause: freeze.started.elapsed(), sources })
    }
}

struct VolumeClone {
    source: File,
    scratch: Scratch,
    copy: TreeCopy,
    has_reflinks: bool,
    tracks_changes: bool,
}

impl VolumeClone {
    fn new(source: File, pool: &Path, cancellation: &Cancellation) -> Result<Self> {
        let scratch = Scratch::create(pool)?;
        let probe = || tempfile::tempfile_in(&scratch.path);
        let has_reflinks = source.metadata()?.dev() == pool.metadata()?.dev()
            && rustix::fs::ioctl_ficlone(probe()?, probe()?).is_ok();
        let tracks_changes = tracks_changes(&source)?;

        if !has_reflinks {
            let mut needed = 0;
            tree::walk(&source, &mut |entry| {
                needed += entry.metadata.blocks() * 512 / entry.metadata.nlink().max(1);
                cancellation.check()
            })?;
            trash::make_room(pool, needed)?;
            scratch.require_room(needed)?;
        }
        Ok(Self { copy: TreeCopy::new(&scratch.path)?, source, scratch, has_reflinks, tracks_changes })
    }

    fn update(
        &mut self,
        is_settled: &dyn Fn(&Metadata) -> bool,
        check: &dyn Fn() -> Result<()>,
    ) -> Result<Option<u64>> {
        let permit = |bytes| {
            if bytes > 0 {
                self.scratch.require_room(bytes)?;
            }
            check()
        };
        self.copy.update(&self.source, &|file| self.tracks_changes && is_settled(file), &permit)
    }
}
