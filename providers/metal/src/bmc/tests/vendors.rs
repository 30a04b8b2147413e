//! Sends the BMC commands of an installation to one emulator profile for each vendor behavior.

use std::sync::{Arc, Mutex};

use castrum_provider::{BootDevice, Failure, FailureClass};

use super::emulator::{Emulator, Quirk};
use super::{Fixture, SYSTEM};
use crate::bmc::{BootOverride, Firmware};

/// Boots from the virtual CD, the network and the disk, and returns the devices that the server really used.
async fn boot_each_device(profile: &[Quirk]) -> Result<Vec<String>, Failure> {
    let emulator = Arc::new(Mutex::new(Emulator::new(profile)));
    let served = emulator.clone();
    let bmc = Fixture::new(SYSTEM, move |request| served.lock().unwrap().answer(request)).await.bmc;
    bmc.insert_media("http://192.0.2.1/imager.iso").await?;
    for device in [BootDevice::Cd, BootDevice::Network, BootDevice::Disk] {
        let persistent = device == BootDevice::Disk;
        bmc.set_boot(BootOverride { device, persistent, firmware: Some(Firmware::Uefi) }).await?;
        bmc.power_on().await?;
        bmc.force_off().await?;
    }
    bmc.eject_media().await?;
    let emulator = emulator.lock().unwrap();
    assert_eq!(emulator.loaded_drive, None);
    Ok(emulator.boots.clone())
}

async fn assert_boots(profile: &[Quirk]) {
    assert_eq!(boot_each_device(profile).await.unwrap(), ["UEFI virtual CD", "UEFI network", "UEFI disk"]);
}

#[tokio::test]
async fn standard_bmc_needs_no_workaround() {
    assert_boots(&[]).await;
}

#[tokio::test]
async fn idrac_10_takes_the_override_in_its_settings() {
    assert_boots(&[Quirk::OverrideInSettings, Quirk::CdByImport]).await;
}

#[tokio::test]
async fn idrac_9_takes_only_the_mode_in_its_settings() {
    assert_boots(&[Quirk::ModeInSettings]).await;
}

#[tokio::test]
async fn early_idrac_9_selects_the_virtual_cd_by_an_import() {
    assert_boots(&[Quirk::CdByImport, Quirk::SingleImportTarget]).await;
}

#[tokio::test]
async fn busy_idrac_is_retried() {
    assert_boots(&[
        Quirk::RefusesOnce("InsertMedia", 500, "GeneralError"),
        Quirk::RefusesOnce(SYSTEM, 500, "IDRAC.2.8.SYS518"),
    ])
    .await;
}

#[tokio::test]
async fn busy_ilo_is_retried() {
    assert_boots(&[
        Quirk::RefusesOnce(SYSTEM, 400, "iLO.2.15.UnableToModifyDuringSystemPOST"),
        Quirk::RefusesOnce("/reset", 400, "iLO.2.15.InvalidOperationForSystemState"),
    ])
    .await;
}

#[tokio::test]
async fn lenovo_takes_media_by_patch() {
    assert_boots(&[Quirk::MediaByPatch]).await;
}

#[tokio::test]
async fn supermicro_boots_the_virtual_cd_as_usb_cd() {
    assert_boots(&[Quirk::UsbCd]).await;
}

#[tokio::test]
async fn refused_continuous_override_becomes_a_single_one() {
    assert_boots(&[Quirk::RefusesContinuous]).await;
}

#[tokio::test]
async fn system_takes_the_override_that_its_settings_refuse() {
    assert_boots(&[Quirk::ReadOnlySettings]).await;
}

#[tokio::test]
async fn weak_etag_is_replaced_by_an_accepted_condition() {
    assert_boots(&[Quirk::IfMatch(Some("\"1\""))]).await;
    assert_boots(&[Quirk::IfMatch(Some("*"))]).await;
    assert_boots(&[Quirk::IfMatch(None)]).await;
}

#[tokio::test]
async fn media_parameters_are_added_on_request() {
    assert_boots(&[Quirk::InsertNeeds(&["TransferProtocolType", "TransferMethod", "UserName", "Password"])])
        .await;
}

#[tokio::test]
async fn reset_types_are_read_from_the_action_info() {
    assert_boots(&[Quirk::ForceOnOnly]).await;
}

#[tokio::test]
async fn supermicro_x10_has_uefi_targets_instead_of_a_mode() {
    let boots = boot_each_device(&[Quirk::UsbCd, Quirk::UefiTargets]).await.unwrap();
    assert_eq!(boots, ["UEFI virtual CD", "Legacy network", "UEFI disk"]);
}

#[tokio::test]
async fn failed_task_is_reported() {
    let failure = boot_each_device(&[Quirk::CdByImport, Quirk::ImportFails]).await.unwrap_err();
    assert!(failure.message.ends_with("the task `/task` failed: Locked."), "{failure}");
}

#[tokio::test]
async fn missing_license_is_not_reported_as_a_missing_role() {
    let profile = [Quirk::RefusesOnce("InsertMedia", 403, "Base.1.15.LicenseRequired")];
    assert_eq!(boot_each_device(&profile).await.unwrap_err().class, FailureClass::Unsupported);
}
