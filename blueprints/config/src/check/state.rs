//! Validates the `state` section, which configures the state backend.

use super::Validator;
use crate::blueprint::ObjectStoreKind;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::FieldValue;

/// The minimum lease in seconds. A shorter lease would expire during any pause and need constant renewal.
const MIN_LEASE_SECONDS: u32 = 3;
/// The maximum lease in seconds. After a command is killed, the next command must wait for the lease to
/// expire.
const MAX_LEASE_SECONDS: u32 = 600;

impl Validator<'_> {
    pub(super) fn state(&mut self) {
        let FieldValue::Valid(state) = &self.raw.state else { return };
        if state.region.is_some() && state.store != ObjectStoreKind::S3 {
            let message = format!("`{}://` has no regions", state.store.scheme());
            self.error(Code::Conflict, steps!["state", "region"], message, "remove it".to_owned());
        }
        if !(MIN_LEASE_SECONDS..=MAX_LEASE_SECONDS).contains(&state.lease_seconds) {
            let message = format!("a lease of {} seconds is too {}", state.lease_seconds, {
                if state.lease_seconds < MIN_LEASE_SECONDS { "short" } else { "long" }
            });
            let hint = format!("use {MIN_LEASE_SECONDS}s to {}m; 30s is usual", MAX_LEASE_SECONDS / 60);
            self.error(Code::BadValue, steps!["state", "lease"], message, hint);
        }
        let plain_http_host = state.endpoint.as_deref().and_then(|endpoint| endpoint.strip_prefix("http://"));
        if plain_http_host.is_some_and(|host| !host.starts_with("127.") && !host.starts_with("localhost")) {
            let message = "the journal and the lock file are sent to this endpoint unencrypted";
            self.warn(steps!["state", "endpoint"], message, "use `https://`");
        }
    }
}
