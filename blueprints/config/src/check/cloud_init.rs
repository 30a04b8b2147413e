//! Rules for a group's `cloudInit`.

use super::Validator;
use super::host::CASTRUM_PATHS;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::RawGroup;
use crate::user_data::{APPENDED_KEYS, EXTRA_LIMIT, RESERVED_KEYS};

impl Validator<'_> {
    pub(super) fn cloud_init(&mut self, group: &RawGroup) {
        let name = group.name.as_str();
        let extra = &group.cloud_init;
        let path = steps!["groups", name, "cloudInit"];

        if !extra.is_empty() && self.provider(group) == Some("ssh") {
            let message = "provider `ssh` does not support `cloudInit`: its hosts have already booted";
            return self.key_error(Code::Conflict, path, message, "use `host` or `hooks` instead");
        }
        if serde_json::json!(extra).to_string().len() > EXTRA_LIMIT {
            let message = format!("`cloudInit` exceeds {EXTRA_LIMIT} bytes, because clouds limit user data");
            self.key_error(Code::BadValue, path, &message, "move large files to `host.files`");
        }

        for (key, value) in extra {
            let path = steps!["groups", name, "cloudInit", key.as_str()];
            if RESERVED_KEYS.contains(&key.as_str()) {
                let message = format!("the cloud-init key `{key}` is reserved for Castrum");
                self.key_error(Code::Reserved, path, &message, &format!("remove `{key}`"));
            } else if APPENDED_KEYS.contains(&key.as_str()) && !value.is_array() {
                let message = format!("`{key}` must be a list, because it extends Castrum's own list");
                self.error(Code::BadValue, path, &message, "write its entries as a list");
            }
        }

        let files = extra.get("write_files").and_then(|files| files.as_array()).into_iter().flatten();
        for file in files.filter_map(|file| file["path"].as_str()) {
            if CASTRUM_PATHS.iter().any(|prefix| file.starts_with(prefix)) {
                let path = steps!["groups", name, "cloudInit", "write_files"];
                let message = format!("the path `{file}` is reserved for Castrum");
                self.error(Code::Reserved, path, &message, "use another path");
            }
        }
    }
}
