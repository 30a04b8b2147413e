//! A Redfish service with selectable vendor behavior. It records the device that the server would really boot from.

use serde_json::{Value, json};

use super::{Reply, Request, SYSTEM, members, ok};

const TARGET: &str = "BootSourceOverrideTarget";
const DURATION: &str = "BootSourceOverrideEnabled";
const MODE: &str = "BootSourceOverrideMode";

#[derive(Clone, Copy, PartialEq)]
pub enum Quirk {
    /// The system is read-only, and the settings resource takes the override.
    OverrideInSettings,
    /// The settings resource takes the mode, and nothing else.
    ModeInSettings,
    /// The settings resource lists the override, but refuses it.
    ReadOnlySettings,
    /// Only an imported profile selects the virtual CD.
    CdByImport,
    /// The import takes one target instead of a list.
    SingleImportTarget,
    ImportFails,
    /// The first change of this path is refused with this status and message ID.
    RefusesOnce(&'static str, u16, &'static str),
    /// The entity tag is weak, and PATCH needs exactly this `If-Match`.
    IfMatch(Option<&'static str>),
    RefusesContinuous,
    /// The drives have no actions.
    MediaByPatch,
    /// The virtual CD is the target `UsbCd`.
    UsbCd,
    /// There is no mode, and the targets for UEFI have their own names.
    UefiTargets,
    /// `InsertMedia` needs these parameters besides `Image`.
    InsertNeeds(&'static [&'static str]),
    /// `On` is not allowed, and only the `ActionInfo` resource says so.
    ForceOnOnly,
}

pub struct Emulator {
    quirks: Vec<Quirk>,
    boot: Value,
    pending: Value,
    is_on: bool,
    /// The path of the drive that holds an image.
    pub loaded_drive: Option<String>,
    task_polls: u8,
    /// The mode and the device of each boot, such as `UEFI disk`.
    pub boots: Vec<String>,
}

fn error(status: u16, id: &str) -> Reply {
    Reply { status, body: json!({ "error": { "@Message.ExtendedInfo": [{ "MessageId": id }] } }) }
}

fn link(path: &str) -> Value {
    json!({ "@odata.id": path })
}

fn merge(object: &mut Value, change: &Value) {
    for (key, value) in change.as_object().into_iter().flatten() {
        object[key] = value.clone();
    }
}

impl Emulator {
    /// The server starts in legacy mode, with an old image in its drive.
    pub fn new(quirks: &[Quirk]) -> Self {
        let mut boot = json!({ TARGET: "None", DURATION: "Disabled" });
        let mut targets = vec!["Pxe", "Hdd", "Cd"];
        if quirks.contains(&Quirk::UsbCd) {
            targets.push("UsbCd");
        }
        if quirks.contains(&Quirk::UefiTargets) {
            targets.extend(["UefiHdd", "UefiUsbCd"]);
        } else {
            boot[MODE] = "Legacy".into();
        }
        boot[format!("{TARGET}@Redfish.AllowableValues")] = targets.into();
        let mut emulator = Self {
            quirks: quirks.to_vec(),
            boot,
            pending: Value::Null,
            is_on: false,
            loaded_drive: None,
            task_polls: 0,
            boots: Vec::new(),
        };
        emulator.loaded_drive = Some(emulator.drives()[1].to_owned());
        emulator
    }

    pub fn answer(&mut self, request: &Request) -> Reply {
        if request.method == "GET" {
            return self.get(&request.path);
        }
        for (index, quirk) in self.quirks.iter().enumerate() {
            match *quirk {
                Quirk::RefusesOnce(path, status, id) if request.path.ends_with(path) => {
                    self.quirks.remove(index);
                    return error(status, id);
                }
                Quirk::IfMatch(expected)
                    if request.method == "PATCH"
                        && request.headers.get("if-match").map(String::as_str) != expected =>
                {
                    return error(412, "PreconditionFailed");
                }
                _ => {}
            }
        }
        match request.method.as_str() {
            "PATCH" => self.patch(&request.path, &request.body),
            _ => self.post(&request.path, &request.body),
        }
    }

    fn has(&self, quirk: Quirk) -> bool {
        self.quirks.contains(&quirk)
    }

    /// The server boots only from the second drive in the list.
    fn drives(&self) -> [&'static str; 2] {
        if self.has(Quirk::MediaByPatch) {
            ["/media/RDOC1", "/media/EXT1"]
        } else if self.has(Quirk::OverrideInSettings) {
            ["/media/2", "/media/1"]
        } else {
            ["/floppy", "/media/CD"]
        }
    }

    fn get(&mut self, path: &str) -> Reply {
        ok(match path {
            SYSTEM => json!({
                "@odata.etag": "W/\"1\"",
                "@Redfish.Settings": { "SettingsObject": link("/settings") },
                "PowerState": if self.is_on { "On" } else { "Off" },
                "Boot": self.boot,
                "Links": { "ManagedBy": [link("/manager")] },
                "Actions": { "#ComputerSystem.Reset": { "target": "/reset", "@Redfish.ActionInfo": "/info" } },
            }),
            "/info" if self.has(Quirk::ForceOnOnly) => {
                json!({ "Parameters": [{ "Name": "ResetType", "AllowableValues": ["ForceOn", "ForceOff"] }] })
            }
            "/settings" if self.has(Quirk::ModeInSettings) => json!({ "Boot": { MODE: self.pending[MODE] } }),
            "/settings" if self.has(Quirk::OverrideInSettings) || self.has(Quirk::ReadOnlySettings) => {
                let mut boot = self.boot.clone();
                merge(&mut boot, &self.pending);
                json!({ "Boot": boot })
            }
            "/manager" if self.has(Quirk::CdByImport) || self.has(Quirk::ModeInSettings) => json!({
                "Id": "bmc",
                "FirmwareVersion": if self.has(Quirk::CdByImport) { "1.0" } else { "7.0" },
                "VirtualMedia": link("/media"),
                "Actions": { "Oem": { "Other": [], "#v1#OemManager.ImportSystemConfiguration": { "target": "/import" } } },
            }),
            "/manager" => json!({ "VirtualMedia": link("/media"), "Actions": null }),
            "/media" => return members(&self.drives()),
            "/floppy" => json!({ "MediaTypes": ["Floppy"], "Inserted": null }),
            "/task" => self.poll_import(),
            _ if self.drives().contains(&path) => {
                let mut drive =
                    json!({ "MediaTypes": ["CD"], "Inserted": self.loaded_drive.as_deref() == Some(path) });
                if !self.has(Quirk::MediaByPatch) {
                    for action in ["InsertMedia", "EjectMedia"] {
                        drive["Actions"][format!("#VirtualMedia.{action}")] =
                            json!({ "target": format!("{path}.{action}") });
                    }
                }
                drive
            }
            _ => return error(404, "ResourceNotFound"),
        })
    }

    fn poll_import(&mut self) -> Value {
        self.task_polls += 1;
        if self.has(Quirk::ImportFails) {
            return json!({ "TaskState": "Completed", "TaskStatus": "Critical", "Messages": [{ "Message": "Locked." }] });
        }
        if self.task_polls == 1 {
            return json!({ "TaskState": "Running" });
        }
        merge(&mut self.boot, &json!({ TARGET: "VCD-DVD", DURATION: "Once" }));
        json!({ "TaskState": "Completed" })
    }

    fn patch(&mut self, path: &str, body: &Value) -> Reply {
        let boot = &body["Boot"];
        let needs_settings = self.has(Quirk::OverrideInSettings)
            || (self.has(Quirk::ModeInSettings) && boot[MODE].is_string());
        match path {
            _ if self.has(Quirk::RefusesContinuous) && boot[DURATION] == "Continuous" => {
                return error(400, "PropertyValueNotInList");
            }
            "/settings" if self.has(Quirk::ModeInSettings) && boot[TARGET].is_string() => {
                return error(400, "PropertyUnknown");
            }
            "/settings" if needs_settings => merge(&mut self.pending, boot),
            SYSTEM if !needs_settings => merge(&mut self.boot, boot),
            "/media/EXT1" if body["Image"].is_string() && body["Inserted"] == true => {
                self.loaded_drive = Some(path.to_owned());
            }
            "/media/EXT1" if body.get("Image") == Some(&Value::Null) => self.loaded_drive = None,
            _ => return error(400, "PropertyNotWritable"),
        }
        ok(Value::Null)
    }

    fn post(&mut self, path: &str, body: &Value) -> Reply {
        let power_on = if self.has(Quirk::ForceOnOnly) { "ForceOn" } else { "On" };
        match path.split_once('.').unwrap_or((path, "")) {
            ("/reset", _) if body["ResetType"] == "ForceOff" => self.is_on = false,
            ("/reset", _) if body["ResetType"] == power_on => self.start(),
            ("/import", _)
                if self.has(Quirk::CdByImport)
                    && body["ShareParameters"]["Target"].is_string()
                        == self.has(Quirk::SingleImportTarget)
                    && body["ImportBuffer"].to_string().contains(">VCD-DVD<") =>
            {
                return Reply { status: 202, body: Value::Null };
            }
            (_, "EjectMedia") if body.is_object() => self.loaded_drive = None,
            (drive, "InsertMedia") if self.loaded_drive.is_none() => return self.insert(drive, body),
            _ => return error(400, "ActionNotSupported"),
        }
        ok(Value::Null)
    }

    fn insert(&mut self, drive: &str, body: &Value) -> Reply {
        let mut needed = vec!["Image"];
        for quirk in &self.quirks {
            if let Quirk::InsertNeeds(parameters) = quirk {
                needed.extend(*parameters);
            }
        }
        if let Some(missing) = needed.iter().find(|name| body.get(name).is_none()) {
            let mut reply = error(400, "ActionParameterMissing");
            reply.body["error"]["@Message.ExtendedInfo"][0]["MessageArgs"] = json!([missing]);
            return reply;
        }
        if body.as_object().is_some_and(|parameters| parameters.len() > needed.len()) {
            return error(400, "ActionParameterUnknown");
        }
        self.loaded_drive = Some(drive.to_owned());
        ok(Value::Null)
    }

    fn start(&mut self) {
        self.is_on = true;
        merge(&mut self.boot, &self.pending.take());
        let target = self.boot[TARGET].as_str().expect("a target");
        let mode =
            if target.starts_with("Uefi") { "UEFI" } else { self.boot[MODE].as_str().unwrap_or("Legacy") };
        let device = match target.trim_start_matches("Uefi") {
            _ if self.boot[DURATION] == "Disabled" => "default",
            "Pxe" => "network",
            "Hdd" => "disk",
            "Cd" if self.has(Quirk::UsbCd) || self.has(Quirk::CdByImport) => "physical CD",
            _ if self.loaded_drive.as_deref() == Some(self.drives()[1]) => "virtual CD",
            _ => "empty drive",
        };
        self.boots.push(format!("{mode} {device}"));
        if self.boot[DURATION] == "Once" {
            self.boot[DURATION] = "Disabled".into();
        }
    }
}
