//! Validates the custom health checks that a blueprint declares under `checks`.

use castrum_model::names::ComponentName;

use super::Validator;
use crate::document::Code;
use crate::document::path::steps;
use crate::stack::custom_check_name;

impl Validator<'_> {
    pub(super) fn custom_checks(&mut self) {
        for (name, check) in &self.raw.checks {
            if custom_check_name(name).parse::<ComponentName>().is_err() {
                let message =
                    "the name is too long: the check is deployed as the component `check-NAME`".to_owned();
                self.key_error(Code::BadValue, steps!["checks", name.as_str()], message, "use a shorter one");
            }
            let Some(check) = check else { continue };
            if check.roles.is_empty() {
                let message = "no node would run the check";
                let hint = "list at least one role, or omit `roles` to run the check on all nodes".to_owned();
                self.error(Code::BadValue, steps!["checks", name.as_str(), "roles"], message, hint);
            }
        }
    }
}
