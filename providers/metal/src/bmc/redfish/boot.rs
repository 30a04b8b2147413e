//! Sets the boot override.
//!
//! A system may link to a second resource with the settings for its next boot (`@Redfish.Settings`). That resource
//! takes the properties that it lists: the whole override on iDRAC 10, only the mode on iDRAC 9, and none on Lenovo.

use castrum_provider::{BootDevice, Failure};

use super::client::{Client, Reply, Resource};
use super::resources::{Boot, BootChange, System, SystemChange, paths};
use super::{choose, dell};
use crate::bmc::driver::boot_override_ignored;
use crate::bmc::{BootOverride, Firmware};

const TARGET: &str = "BootSourceOverrideTarget";
const DURATION: &str = "BootSourceOverrideEnabled";
const MODE: &str = "BootSourceOverrideMode";

pub async fn set(client: &Client, system: &Resource<System>, boot: BootOverride) -> Result<(), Failure> {
    let settings = match paths(&system.body.settings.settings_object).pop() {
        Some(path) => client.find::<System>(path).await?,
        None => None,
    };
    let owner = |lists: fn(&Boot) -> bool| {
        settings.as_ref().filter(|settings| lists(&settings.body.boot)).unwrap_or(system)
    };
    let target_owner = owner(|boot| boot.target.is_some() || boot.allowed_targets.is_some());
    let mode_owner = owner(|boot| boot.mode.is_some());
    let mut mode = changed_mode(&system.body.boot, boot.firmware)?;

    // This comes first, because iDRAC refuses it while a change of the mode is pending.
    let is_selected = boot.device == BootDevice::Cd
        && dell::select_virtual_cd(client, &system.body, boot.persistent).await?;
    if mode.is_some() && (is_selected || mode_owner.path != target_owner.path) {
        let boot = BootChange { mode: mode.take(), ..BootChange::default() };
        client.patch(mode_owner, &SystemChange { boot }).await?.check()?;
    }
    if is_selected {
        return Ok(());
    }

    let current = &system.body.boot;
    let pending = &target_owner.body.boot;
    let target =
        choose_target(pending.allowed_targets.as_deref().or(current.allowed_targets.as_deref()), boot)?;
    let durations = if boot.persistent { ["Continuous", "Once"] } else { ["Once", "Continuous"] };
    let allowed_durations = pending.allowed_durations.as_deref().or(current.allowed_durations.as_deref());
    let duration = choose(DURATION, allowed_durations, &durations)?;
    let mut change = BootChange { target: Some(target), duration: Some(duration), mode };

    let uses_settings = target_owner.path != system.path;
    let mut reply = write(client, target_owner, change).await?;
    if reply.is_refusal() && uses_settings {
        let direct = write(client, system, change).await?;
        if !direct.is_refusal() {
            reply = direct;
        }
    }
    reply.check()?;

    if reply.is_deferred() {
        change.mode = None;
    }
    // A BMC may apply pending settings at once, and then clear them.
    if uses_settings && verify(&client.get::<System>(&target_owner.path).await?.body.boot, change).is_ok() {
        return Ok(());
    }
    verify(&client.get::<System>(&system.path).await?.body.boot, change)
}

/// The mode to request, if it differs. The mode is absent, `null` or read-only on servers that have only one.
fn changed_mode(current: &Boot, firmware: Option<Firmware>) -> Result<Option<&'static str>, Failure> {
    let mode = match (firmware, current.mode.as_deref()) {
        (Some(Firmware::Uefi), Some("Legacy")) => "UEFI",
        (Some(Firmware::Bios), Some("UEFI")) => "Legacy",
        _ => return Ok(None),
    };
    choose(MODE, current.allowed_modes.as_deref(), &[mode]).map(Some)
}

/// Prefers Supermicro's own targets where they are listed. There, `Cd` is a physical drive, and the X10 generation has
/// separate UEFI targets instead of a mode.
fn choose_target(allowed: Option<&[String]>, boot: BootOverride) -> Result<&'static str, Failure> {
    let is_listed = |target: &str| allowed.unwrap_or_default().iter().any(|value| value == target);
    let is_uefi = boot.firmware == Some(Firmware::Uefi);
    let target = match boot.device {
        BootDevice::Network => "Pxe",
        BootDevice::Disk if is_uefi && is_listed("UefiHdd") => "UefiHdd",
        BootDevice::Disk => "Hdd",
        BootDevice::Cd if is_uefi && is_listed("UefiUsbCd") => "UefiUsbCd",
        BootDevice::Cd if is_listed("UsbCd") => "UsbCd",
        BootDevice::Cd => "Cd",
    };
    choose(TARGET, allowed, &[target])
}

/// Some BMCs refuse `Continuous` without advertising that, and some refuse a duration that is already set.
async fn write(client: &Client, resource: &Resource<System>, mut boot: BootChange) -> Result<Reply, Failure> {
    loop {
        let reply = client.patch(resource, &SystemChange { boot }).await?;
        boot.duration = match boot.duration {
            Some("Continuous") if reply.is_refusal() => Some("Once"),
            Some(_) if reply.is_refusal() => None,
            _ => return Ok(reply),
        };
    }
}

fn verify(reported: &Boot, change: BootChange) -> Result<(), Failure> {
    let (property, value) = if reported.target.as_deref() != change.target {
        (TARGET, &reported.target)
    } else if change.mode.is_some() && reported.mode.as_deref() != change.mode {
        (MODE, &reported.mode)
    } else if reported.duration.as_deref() == Some("Disabled") {
        (DURATION, &reported.duration)
    } else {
        return Ok(());
    };
    Err(boot_override_ignored(&format!("`{property}` as {:?}", value.as_deref().unwrap_or_default())))
}
