//! The parts of Redfish resources (DMTF DSP0268) that the driver uses.
//!
//! BMCs omit properties or report them as `null`, and vendors add values to enumerations. Nearly every field is
//! therefore optional, and enumerations are strings.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Option::deserialize(input).map(Option::unwrap_or_default)
}

/// Distinguishes a property that is `null`, which becomes an empty string, from an absent one.
fn null_as_empty<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    null_as_default(input).map(Some)
}

#[derive(Deserialize)]
pub struct Link {
    #[serde(rename = "@odata.id")]
    pub path: Option<String>,
}

/// The paths of an optional link or a list of links.
pub fn paths<'a>(links: impl IntoIterator<Item = &'a Link>) -> Vec<&'a str> {
    links.into_iter().filter_map(|link| link.path.as_deref()).collect()
}

#[derive(Deserialize)]
pub struct Versioned {
    #[serde(rename = "@odata.etag")]
    pub etag: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceRoot {
    pub systems: Option<Link>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Collection {
    #[serde(default, deserialize_with = "null_as_default")]
    pub members: Vec<Link>,
}

/// A `ComputerSystem`, or the resource with its pending settings.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct System {
    pub power_state: Option<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub boot: Boot,
    #[serde(rename = "@Redfish.Settings", default, deserialize_with = "null_as_default")]
    pub settings: SettingsAnnotation,
    pub virtual_media: Option<Link>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub links: SystemLinks,
    #[serde(default, deserialize_with = "null_as_default")]
    pub actions: Actions,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SettingsAnnotation {
    pub settings_object: Option<Link>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SystemLinks {
    #[serde(default, deserialize_with = "null_as_default")]
    pub managed_by: Vec<Link>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Boot {
    #[serde(rename = "BootSourceOverrideTarget", deserialize_with = "null_as_empty")]
    pub target: Option<String>,
    #[serde(rename = "BootSourceOverrideTarget@Redfish.AllowableValues")]
    pub allowed_targets: Option<Vec<String>>,
    #[serde(rename = "BootSourceOverrideEnabled")]
    pub duration: Option<String>,
    #[serde(rename = "BootSourceOverrideEnabled@Redfish.AllowableValues")]
    pub allowed_durations: Option<Vec<String>>,
    #[serde(rename = "BootSourceOverrideMode", deserialize_with = "null_as_empty")]
    pub mode: Option<String>,
    #[serde(rename = "BootSourceOverrideMode@Redfish.AllowableValues")]
    pub allowed_modes: Option<Vec<String>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SystemChange {
    pub boot: BootChange,
}

#[derive(Clone, Copy, Default, Serialize)]
pub struct BootChange {
    #[serde(rename = "BootSourceOverrideTarget", skip_serializing_if = "Option::is_none")]
    pub target: Option<&'static str>,
    #[serde(rename = "BootSourceOverrideEnabled", skip_serializing_if = "Option::is_none")]
    pub duration: Option<&'static str>,
    #[serde(rename = "BootSourceOverrideMode", skip_serializing_if = "Option::is_none")]
    pub mode: Option<&'static str>,
}

#[derive(Default, Deserialize)]
pub struct Actions {
    #[serde(rename = "#ComputerSystem.Reset")]
    pub reset: Option<Action>,
    #[serde(rename = "#VirtualMedia.InsertMedia")]
    pub insert: Option<Action>,
    #[serde(rename = "#VirtualMedia.EjectMedia")]
    pub eject: Option<Action>,
    #[serde(rename = "Oem", default, deserialize_with = "null_as_default")]
    pub oem: BTreeMap<String, OemEntry>,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub enum OemEntry {
    Action(Action),
    Other(IgnoredAny),
}

#[derive(Deserialize)]
pub struct Action {
    pub target: String,
    #[serde(rename = "ResetType@Redfish.AllowableValues")]
    pub allowed_reset_types: Option<Vec<String>>,
    /// The path of an [`ActionInfo`].
    #[serde(rename = "@Redfish.ActionInfo")]
    pub info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ActionInfo {
    pub parameters: Vec<Parameter>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Parameter {
    pub name: String,
    pub allowable_values: Option<Vec<String>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Reset {
    pub reset_type: &'static str,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Manager {
    pub id: Option<String>,
    pub firmware_version: Option<String>,
    pub virtual_media: Option<Link>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub actions: Actions,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VirtualMedia {
    #[serde(default, deserialize_with = "null_as_default")]
    pub media_types: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub inserted: bool,
    #[serde(default, deserialize_with = "null_as_default")]
    pub actions: Actions,
}

/// The parameters of `InsertMedia`, or a change of a [`VirtualMedia`] resource.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MediaChange<'a> {
    /// `None` is sent as `null`, which ejects the image.
    pub image: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inserted: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_protected: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer_protocol_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer_method: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<&'a str>,
}

/// Serializes as `{}`. HPE iLO refuses an action without a body.
#[derive(Serialize)]
pub struct NoParameters {}

#[derive(Default, Deserialize)]
pub struct Task {
    #[serde(rename = "TaskState")]
    pub state: Option<String>,
    #[serde(rename = "TaskStatus")]
    pub health: Option<String>,
    #[serde(rename = "Messages")]
    pub messages: Option<Messages>,
}

#[derive(Default, Deserialize)]
pub struct ErrorResponse {
    pub error: ErrorDetails,
}

#[derive(Default, Deserialize)]
pub struct ErrorDetails {
    pub message: Option<String>,
    #[serde(rename = "@Message.ExtendedInfo")]
    pub extended: Option<Messages>,
}

/// The standard requires a list, but some BMCs send a single object.
#[derive(Deserialize)]
#[serde(untagged)]
pub enum Messages {
    List(Vec<Message>),
    Single(Message),
}

impl Messages {
    /// The text of each message, or else its ID. HPE iLO sends only IDs.
    pub fn into_text(self) -> Option<String> {
        let text = |message: Message| message.text.or(message.id);
        match self {
            Self::List(messages) => {
                messages.into_iter().filter_map(text).reduce(|all, next| all + " " + &next)
            }
            Self::Single(message) => text(message),
        }
    }
}

#[derive(Deserialize)]
pub struct Message {
    #[serde(rename = "MessageId")]
    id: Option<String>,
    #[serde(rename = "Message")]
    text: Option<String>,
}
