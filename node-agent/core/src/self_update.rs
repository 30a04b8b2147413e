//! Decides whether the agent replaces itself with the one that the manifest names.
//!
//! Only the manifest header is used, because the rest may be in a format that only the new agent can parse.

use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::status::FailedAgentUpdate;

/// Whether the agent binary `running` should be replaced with `desired`. An update that has failed is not retried.
pub fn needs_agent_update(desired: &Blob, running: &Digest, failed: Option<&FailedAgentUpdate>) -> bool {
    desired.digest != *running && failed.is_none_or(|failed| failed.agent != desired.digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_agent_update_is_not_retried_until_the_desired_agent_changes() {
        let blob = |text: &str| Blob { digest: Digest::of(text.as_bytes()), size: 1 };
        let first = blob("1");
        let second = blob("2");
        let third = blob("3");
        let failed_update =
            FailedAgentUpdate { agent: second.digest.clone(), reason: "it did not come up".to_owned() };
        assert!(!needs_agent_update(&first, &first.digest, None));
        assert!(!needs_agent_update(&first, &first.digest, Some(&failed_update)));
        assert!(needs_agent_update(&second, &first.digest, None));
        assert!(!needs_agent_update(&second, &first.digest, Some(&failed_update)));
        assert!(needs_agent_update(&third, &first.digest, Some(&failed_update)));
    }
}
