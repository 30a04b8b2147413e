//! The stage `Running`: refuses a restore that cannot work, and then downloads or checks all data.
//! It stops only the pods of recreated claims.

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_api::backups::{Outcome, RestoreItem, StagedVolume};
use castrum_model::backup::{BackupSubject, ClaimBackup};
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::volumes::ClaimName;

use super::nodes::{self, Demand};
use super::{hold, provision, switch};
use crate::backup::claims::{self, Claim, existing_claim};
use crate::backup::client::{Damaged, FileLocation};
use crate::backup::cluster::Cluster;
use crate::backup::job::Job;
use crate::backup::messages::with_hint;
use crate::backup::stored_files::StoredFiles;
use crate::volumes::move_objects;

struct Target<'a> {
    name: &'a ClaimName,
    /// `None` gives a lost volume an empty directory.
    files: Option<StoredFiles>,
}

impl Target<'_> {
    fn origin(&self) -> Result<&ClaimBackup> {
        let files = self.files.as_ref().with_context(|| format!("the claim {} has no volume", self.name))?;
        files.backup.claim().with_context(|| format!("`{}` is not the backup of a claim", files.backup.name))
    }

    /// The claims of one pod share this. Those of replicas can share the time, but must not return to one node.
    fn instant(&self) -> Option<(&str, Timestamp, &NodeName)> {
        let backup = &self.files.as_ref()?.backup;
        Some((self.name.namespace.as_str(), backup.taken_at, &backup.node))
    }

    fn demand(&self, all: &[Self]) -> Demand {
        let cloned_together =
            all.iter().filter(|other| other.files.is_some() && other.instant() == self.instant());
        let sizes = all
            .iter()
            .filter_map(|other| Some((other.name.to_string(), other.files.as_ref()?.snapshot.bytes)));
        Demand {
            together: cloned_together.chain([self]).map(|other| other.name.to_string()).collect(),
            sizes: sizes.collect(),
        }
    }

    /// The claim as it is, or as it would be created.
    async fn claim(&self, cluster: &Cluster) -> Result<Claim> {
        match claims::get(&cluster.client, self.name).await? {
            Some(claim) => Ok(claim),
            None => provision::preview(&cluster.client, self.name, self.origin()?).await,
        }
    }
}

pub async fn run(cluster: &Cluster, job: &Job, items: &[RestoreItem], save_first: bool) -> Result<()> {
    let mut targets = Vec::new();
    let mut images = Vec::new();
    for item in items {
        match item {
            RestoreItem::Claim { backup, target } => {
                let files = StoredFiles::read(job, backup).await?;
                ensure!(files.backup.claim().is_some(), "`{backup}` is not the backup of a claim");
                targets.push(Target { name: target, files: Some(files) });
            }
            RestoreItem::Empty { target } => targets.push(Target { name: target, files: None }),
            RestoreItem::Images { backup } => {
                let files = StoredFiles::read(job, backup).await?;
                ensure!(files.backup.subject() == BackupSubject::Images, "`{backup}` has no images");
                images.push(files);
            }
        }
    }
    for target in &targets {
        check(cluster, job, target, save_first).await?;
    }
    stop_recreated(cluster, job, &targets).await?;

    for files in &images {
        restore_images(cluster, job, files).await?;
    }
    for target in &targets {
        let staged = stage(cluster, job, target, &target.demand(&targets)).await;
        staged.map_err(|error| {
            let hint = format!("{} was not changed; if the backup is damaged, use an older one", target.name);
            if error.is::<Damaged>() { with_hint(&error, &hint) } else { error }
        })?;
    }
    Ok(())
}

/// Fails if a later step would refuse the claim. Changes nothing.
async fn check(cluster: &Cluster, job: &Job, target: &Target<'_>, save_first: bool) -> Result<()> {
    let name = target.name;
    let claim = target.claim(cluster).await?;
    ensure!(
        !claim.is_deleted(),
        "the claim {name} was deleted, but pods still refer to it; \
         delete those pods, including completed ones, or restore under another name with `--as`"
    );
    if let Some(obstacle) = claim.obstacle_or_loss() {
        bail!("cannot restore into {name}, because {obstacle}; restore into another claim with `--as`");
    }
    if let Some((volume, _)) = claim.local_volume() {
        let is_moving =
            move_objects::unfinished(&cluster.client).await?.iter().any(|other| other.is_moving(volume));
        ensure!(!is_moving, "{name} is being moved; wait until the move has ended");
    }

    if nodes::is_lost(cluster, &claim).await? {
        return Ok(());
    }
    ensure!(target.files.is_some(), "the volume of {name} is not lost, so it keeps its files");
    hold::check_stoppable(name, &claim.pods, provision::is_local(&cluster.client, &claim).await?)?;

    if save_first && switch::has_data(job, &claim) {
        let fence = job.store().await?.check_epoch().await;
        fence.map_err(|error| switch::not_saved(error.into()))?;
    }
    Ok(())
}

/// A claim that was created again since its backup is probably empty, and must not serve clients if the restore fails.
async fn stop_recreated(cluster: &Cluster, job: &Job, targets: &[Target<'_>]) -> Result<()> {
    let mut names = Vec::new();
    let mut volumes = Vec::new();
    for target in targets {
        let Ok(origin) = target.origin() else { continue };
        let Some(claim) = claims::get(&cluster.client, target.name).await? else { continue };
        if origin.claim != claim.name || origin.uid == claim.uid() || claim.is_pending() {
            continue;
        }
        // A lost volume serves no client, and its pods decide its new node.
        if nodes::is_lost(cluster, &claim).await? {
            continue;
        }

        if let Some((volume, node)) = claim.local_volume() {
            let volume = volume.to_owned();
            volumes.push(StagedVolume { claim: claim.name.clone(), volume, node, is_lost: false });
        }
        names.push(claim.name);
    }

    for name in &names {
        hold::add(job, name).await?;
        if !job.status().incomplete.contains(name) {
            job.update(|status| status.incomplete.push(name.clone())).await?;
        }
    }
    hold::stop_held(cluster, job, &volumes, &names).await
}

/// Adds the images that a master lacks. Tags that exist keep their image.
async fn restore_images(cluster: &Cluster, job: &Job, files: &StoredFiles) -> Result<()> {
    for master in cluster.masters()? {
        files.download(&master, &FileLocation::Images, job.uid(), &|text| job.progress(text)).await?;
    }
    let outcome = Outcome::Restored { backup: Some(files.backup.name.clone()) };
    job.record(BackupSubject::Images.to_string(), outcome).await
}

async fn stage(cluster: &Cluster, job: &Job, target: &Target<'_>, demand: &Demand) -> Result<()> {
    let name = target.name;
    let mut claim = target.claim(cluster).await?;
    if claim.is_pending() {
        provision::run(cluster, job, &claim, target.origin()?, demand).await?;
        claim = existing_claim(cluster, name).await?;
    }
    let Some((volume, mut node)) = claim.local_volume() else {
        return prepare_overwrite(cluster, job, target).await;
    };

    let is_lost = nodes::is_lost(cluster, &claim).await?;
    if is_lost {
        hold::add(job, name).await?;
        node = nodes::place(cluster, name, Some(volume), demand).await?;
    }

    let worker = cluster.worker(&node).await?;
    let staged = StagedVolume { claim: name.clone(), volume: volume.to_owned(), node, is_lost };
    job.update(|status| status.staged.push(staged)).await?;

    let Some(files) = &target.files else { return Ok(()) };
    let location = FileLocation::LocalVolume(volume.to_owned());
    files.download(&worker, &location, job.uid(), &|text| job.progress(text)).await
}

/// Reads all data once, because a restore in place would find damage only after it has overwritten files.
async fn prepare_overwrite(cluster: &Cluster, job: &Job, target: &Target<'_>) -> Result<()> {
    let files = target.files.as_ref().with_context(|| format!("{} has no local volume", target.name))?;
    hold::refuse_new_pods(cluster, job, target.name).await?;
    files.check(&cluster.own_worker(), &|text| job.progress(text)).await
}
