//! Inserts and ejects virtual CDs: with the standard actions, or with PATCH on drives that have none.

use castrum_provider::Failure;

use super::client::{Client, Reply, Resource};
use super::resources::{Collection, Link, Manager, MediaChange, NoParameters, System, VirtualMedia, paths};
use crate::bmc::driver::POLL_INTERVAL;

type Drive = Resource<VirtualMedia>;

/// Inserts the image into the first drive that accepts it. Some drives are reserved for the BMC's own console.
pub async fn insert(client: &Client, system: &System, image_url: &str) -> Result<(), Failure> {
    let mut drives = cd_drives(client, system).await?;
    if drives.iter().any(|drive| drive.body.actions.insert.is_some()) {
        drives.retain(|drive| drive.body.actions.insert.is_some());
    }
    let mut first_refusal = None;
    for drive in &drives {
        let reply = request_insertion(client, drive, image_url).await?;
        if !reply.is_refusal() {
            return await_media(client, &reply, drive, true).await;
        }
        first_refusal.get_or_insert_with(|| reply.failure());
    }
    Err(first_refusal.unwrap_or_else(no_drive))
}

/// Empties every CD drive, because the firmware could boot from any of them.
pub async fn eject(client: &Client, system: &System) -> Result<(), Failure> {
    for drive in cd_drives(client, system).await? {
        if !drive.body.inserted {
            continue;
        }
        let reply = match &drive.body.actions.eject {
            Some(action) => client.post(&action.target, &NoParameters {}).await?,
            None => {
                client.patch(&drive, &MediaChange { inserted: Some(false), ..MediaChange::default() }).await?
            }
        };
        await_media(client, &reply, &drive, false).await?;
    }
    Ok(())
}

/// Adds optional parameters only when the BMC asks for them, because other BMCs refuse the same parameters.
async fn request_insertion(client: &Client, drive: &Drive, image_url: &str) -> Result<Reply, Failure> {
    let mut change = MediaChange { image: Some(image_url), ..MediaChange::default() };
    if drive.body.actions.insert.is_none() {
        change.inserted = Some(true);
        change.write_protected = Some(true);
    }

    loop {
        let reply = match &drive.body.actions.insert {
            Some(action) => client.post(&action.target, &change).await?,
            None => client.patch(drive, &change).await?,
        };

        let names = |parameter| reply.is_refusal() && reply.complains_about(parameter);
        if change.transfer_protocol_type.is_none() && names("TransferProtocolType") {
            change.transfer_protocol_type = Some("HTTP");
        } else if change.transfer_method.is_none() && names("TransferMethod") {
            change.transfer_method = Some("Stream");
        } else if change.user_name.is_none() && names("UserName") {
            // The boot server ignores credentials.
            change.user_name = Some("unused");
            change.password = Some("unused");
        } else if change.write_protected.is_some() && names("WriteProtected") {
            change.write_protected = None;
        } else {
            return Ok(reply);
        }
    }
}

/// A BMC may finish in the background, with or without a task. The caller limits the time.
async fn await_media(client: &Client, reply: &Reply, drive: &Drive, inserted: bool) -> Result<(), Failure> {
    client.complete(reply).await?;
    while client.get::<VirtualMedia>(&drive.path).await?.body.inserted != inserted {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Newer BMCs list the drives under the system, and older ones under its manager.
async fn cd_drives(client: &Client, system: &System) -> Result<Vec<Drive>, Failure> {
    let drives = cd_drives_in(client, system.virtual_media.as_ref()).await?;
    if !drives.is_empty() {
        return Ok(drives);
    }
    for path in paths(&system.links.managed_by) {
        let manager: Manager = client.get(path).await?.body;
        let drives = cd_drives_in(client, manager.virtual_media.as_ref()).await?;
        if !drives.is_empty() {
            return Ok(drives);
        }
    }
    Err(no_drive())
}

async fn cd_drives_in(client: &Client, collection: Option<&Link>) -> Result<Vec<Drive>, Failure> {
    let mut drives = Vec::new();
    let Some(path) = paths(collection).pop() else { return Ok(drives) };
    let Some(collection) = client.find::<Collection>(path).await? else { return Ok(drives) };
    let mut members = paths(&collection.body.members);
    // A collection has no defined order, and iDRAC 10 boots only from drive 1.
    members.sort_unstable();
    // Lenovo's drives all look alike, but only `EXT1` to `EXT4` stream an image from a URL.
    let is_external = |path: &&str| path.contains("/EXT");
    if members.iter().any(is_external) {
        members.retain(is_external);
    }
    for path in members {
        let drive: Drive = client.get(path).await?;
        let VirtualMedia { media_types, actions, .. } = &drive.body;
        let is_optical = media_types.iter().any(|kind| kind == "CD" || kind == "DVD");
        if is_optical && (actions.insert.is_some() || actions.eject.is_some() || !drive.is_read_only) {
            drives.push(drive);
        }
    }
    Ok(drives)
}

fn no_drive() -> Failure {
    Failure::unsupported("the BMC offers no virtual CD drive through Redfish").with_hint(
        "use `boot: pxe`, or check that the BMC's firmware, settings and license allow virtual media",
    )
}
