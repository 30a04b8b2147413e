//! The base image, which each hypervisor stores once per cluster and site.
//!
//! A marker volume is created after the upload, so a partial upload never looks complete. When the image changes, the
//! previous base loses its marker, and is deleted with the last root disk that depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use castrum_image::{DiskFile, DiskFormat, ImageCache, Target, file_error};
use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use castrum_provider::{
    Change, EnsureResponse, Failure, ImageSpec, ObservedResource, Progress, RemoveOutcome, resource_status,
};

use crate::error::{Result, invalid};
use crate::hypervisor::Hypervisor;
use crate::machine;
use crate::names::Content;
use crate::record::{parse, text};
use crate::site::{Site, in_use};

/// The spec digests of the image's markers. There is exactly one, unless a change is in progress.
fn markers(host: &Hypervisor<'_>, path: &ResourcePath) -> Result<Vec<Digest>> {
    let digests = host.volumes_of(path)?.into_iter().filter_map(|volume| match volume.content {
        Content::Marker(digest) => Some(digest),
        _ => None,
    });
    Ok(digests.collect())
}

/// The spec digest of the complete, current base image.
fn current(host: &Hypervisor<'_>, path: &ResourcePath) -> Result<Option<Digest>> {
    let Ok([digest]) = <[Digest; 1]>::try_from(markers(host, path)?) else { return Ok(None) };
    let base = host.volume(&host.owner.volume_name(path, &Content::Base(digest.clone())))?;
    Ok(base.map(|_| digest))
}

/// The name and disk size of the volume that new root disks are based on.
pub(crate) fn base(host: &Hypervisor<'_>, path: &ResourcePath) -> Result<(String, u64)> {
    let missing = || Failure::not_ready(format!("`{path}` is not on {} yet", host.label));
    let name = host.owner.volume_name(path, &Content::Base(current(host, path)?.ok_or_else(missing)?));
    let bytes = host.capacity(&name)?.ok_or_else(missing)?;
    Ok((name, bytes))
}

/// Maps the name of each base volume that a root disk depends on to one such machine.
fn users(host: &Hypervisor<'_>) -> Result<BTreeMap<String, ResourcePath>> {
    let mut users = BTreeMap::new();
    for root in host.owned_volumes()?.into_iter().filter(|volume| volume.content == Content::Root) {
        let Some(volume) = host.volume(&root.name)? else { continue };
        let xml = volume.get_xml_desc(0).map_err(host.failed("inspect a root disk"))?;
        if let Some(name) =
            text(&parse(&xml)?, &["backingStore", "path"]).and_then(|path| path.rsplit('/').next())
        {
            users.insert(name.to_owned(), root.path);
        }
    }
    Ok(users)
}

/// Deletes partial uploads, and previous base images that no root disk depends on.
pub(crate) fn delete_unused(host: &Hypervisor<'_>) -> Result<()> {
    for volume in host.owned_volumes()? {
        if let Content::Base(digest) = &volume.content
            && !markers(host, &volume.path)?.contains(digest)
            && !users(host)?.contains_key(&volume.name)
        {
            host.delete_volume(&volume.name)?;
        }
    }
    Ok(())
}

fn status(site: &Site<'_>, path: &ResourcePath) -> Result<ObservedResource> {
    let mut status = resource_status(path.clone(), site.owner.object_name(path), None, None);
    for host in &site.hosts {
        let digest = current(host, path)?;
        if digest.is_none() || (status.spec.is_some() && status.spec != digest) {
            let note = Some(format!("the upload to {} is incomplete", host.label));
            return Ok(ObservedResource { ready: false, spec: None, note, ..status });
        }
        status.spec = digest;
    }
    Ok(status)
}

pub(crate) fn observe(site: &Site<'_>) -> Result<Vec<ObservedResource>> {
    let mut paths = BTreeSet::new();
    for host in &site.hosts {
        paths.extend(host.owned_volumes()?.into_iter().map(|volume| volume.path));
    }
    paths.iter().filter(|path| path.kind == ResourceKind::Image).map(|path| status(site, path)).collect()
}

pub(crate) fn ensure(
    site: &Site<'_>,
    path: &ResourcePath,
    spec: &ImageSpec,
    digest: &Digest,
    progress: &Progress,
) -> Result<EnsureResponse> {
    let existed = observe(site)?.iter().any(|image| image.path == *path);
    let mut change = Change::Unchanged;

    for host in &site.hosts {
        if current(host, path)?.as_ref() == Some(digest) {
            continue;
        }
        change = if existed { Change::Changed } else { Change::Created };

        let name = |content| site.owner.volume_name(path, &content);
        let base = name(Content::Base(digest.clone()));
        let marker = name(Content::Marker(digest.clone()));
        host.delete_volume(&marker)?;
        delete_unused(host)?;

        // A base that still exists has root disks on it, so it is complete and must not be overwritten.
        if host.volume(&base)?.is_none() {
            let report = |message: &str| progress.report(message);
            let disk = ImageCache::default().disk(spec, Target::Vm, DiskFormat::Qcow2, &report)?;
            upload(host, &base, &disk, progress)?;
        }

        host.create_empty_file(&marker)?;
        for previous in markers(host, path)?.into_iter().filter(|other| other != digest) {
            host.delete_volume(&name(Content::Marker(previous)))?;
        }
        delete_unused(host)?;
    }

    Ok(EnsureResponse { change, resource: status(site, path)? })
}

fn upload(host: &Hypervisor<'_>, name: &str, disk: &DiskFile, progress: &Progress) -> Result<()> {
    if castrum_image::sha256_of(&disk.path)? != disk.sha256 {
        let message = format!("the cached image `{}` is corrupt", disk.path.display());
        return Err(invalid(message, "delete the file's directory, and apply again"));
    }
    let file = File::open(&disk.path).map_err(file_error("read", &disk.path))?;
    let size = file.metadata().map_err(file_error("read", &disk.path))?.len();
    host.require_space(size, "upload the image")?;
    let mut next_report = 0;
    host.upload(name, file, |sent| {
        if sent >= next_report {
            next_report += 64 << 20;
            let amount = format!("{} of {} MiB", sent >> 20, size >> 20);
            progress.report(&format!("uploading the image to {}: {amount}", host.label));
        }
    })
}

pub(crate) fn remove(site: &Site<'_>, path: &ResourcePath) -> Result<RemoveOutcome> {
    let mut outcome = RemoveOutcome::Absent;
    for host in &site.hosts {
        let mut volumes = host.volumes_of(path)?;
        if volumes.is_empty() {
            continue;
        }
        machine::delete_orphaned_disks(host)?;
        let users = users(host)?;
        if let Some(user) = volumes.iter().find_map(|volume| users.get(&volume.name)) {
            return Err(in_use(path, user));
        }
        volumes.sort_by_key(|volume| matches!(volume.content, Content::Base(_)));
        volumes.iter().try_for_each(|volume| host.delete_volume(&volume.name))?;
        outcome = RemoveOutcome::Removed;
    }
    Ok(outcome)
}
