//! Selects the virtual CD on Dell's iDRAC, where the standard target `Cd` can mean a physical drive.

use castrum_provider::Failure;
use serde::Serialize;

use super::client::Client;
use super::resources::{Action, Manager, OemEntry, System, paths};

/// Some versions put a namespace before this name.
const IMPORT_ACTION: &str = "#OemManager.ImportSystemConfiguration";
/// The versions of iDRAC 9 on which `Cd` is known to boot the virtual CD. No property advertises that.
const STANDARD_VERSIONS: [&str; 2] = ["6.", "7."];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ImportRequest<'a, T> {
    import_buffer: &'a str,
    share_parameters: ShareParameters<T>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ShareParameters<T> {
    target: T,
}

/// Imports a server configuration profile that selects the virtual CD. Returns false if the BMC needs none.
pub async fn select_virtual_cd(client: &Client, system: &System, persistent: bool) -> Result<bool, Failure> {
    for path in paths(&system.links.managed_by) {
        let manager: Manager = client.get(path).await?.body;
        let (Some(id), Some(action)) = (&manager.id, import_action(&manager)) else { continue };
        let profile = profile(id, persistent);
        let mut reply = client.post(&action.target, &request(&profile, ["ALL"])).await?;
        // Older versions take one target instead of a list.
        if reply.is_refusal() {
            let retry = client.post(&action.target, &request(&profile, "ALL")).await?;
            if !retry.is_refusal() {
                reply = retry;
            }
        }
        if reply.complains_about("LC068") {
            return Err(reply
                .failure()
                .with_hint("apply or delete the pending jobs in the iDRAC's job queue"));
        }
        return client.complete(&reply).await.map(|()| true);
    }
    Ok(false)
}

fn import_action(manager: &Manager) -> Option<&Action> {
    let version = manager.firmware_version.as_deref().unwrap_or_default();
    if STANDARD_VERSIONS.iter().any(|prefix| version.starts_with(prefix)) {
        return None;
    }
    manager.actions.oem.iter().find_map(|(name, entry)| match entry {
        OemEntry::Action(action) if name.ends_with(IMPORT_ACTION) => Some(action),
        _ => None,
    })
}

fn request<T>(profile: &str, target: T) -> ImportRequest<'_, T> {
    ImportRequest { import_buffer: profile, share_parameters: ShareParameters { target } }
}

/// iDRAC accepts no white space between the elements.
fn profile(manager: &str, persistent: bool) -> String {
    let attribute = |name, value| format!(r#"<Attribute Name="ServerBoot.1#{name}">{value}</Attribute>"#);
    let once = attribute("BootOnce", if persistent { "Disabled" } else { "Enabled" });
    let device = attribute("FirstBootDevice", "VCD-DVD");
    format!(
        r#"<SystemConfiguration><Component FQDD="{manager}">{once}{device}</Component></SystemConfiguration>"#
    )
}
