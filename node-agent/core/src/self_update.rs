//! Decides whether the agent replaces itself with the one that the manifest names.
//!
//! Only the manifest header is used, because the rest may be in a format that only the new agent can parse.

use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::status::FailedAgentUpdate;

/// Whether the node agent needs to update itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentUpdate<'a> {
    UpToDate,
    /// The running agent should replace itself with this binary.
    Required(&'a Blob),
    /// An earlier update to this same binary failed. It is not retried, and the running agent continues.
    Failed(&'a FailedAgentUpdate),
}

/// Decides whether the agent binary `running` should be replaced with `desired`.
pub fn check_agent_update<'a>(
    desired: &'a Blob,
    running: &Digest,
    failed_update: Option<&'a FailedAgentUpdate>,
) -> AgentUpdate<'a> {
    if desired.digest == *running {
        return AgentUpdate::UpToDate;
    }
    match failed_update.filter(|failed_update| failed_update.agent == desired.digest) {
        Some(failed_update) => AgentUpdate::Failed(failed_update),
        None => AgentUpdate::Required(desired),
    }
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
        assert_eq!(check_agent_update(&first, &first.digest, None), AgentUpdate::UpToDate);
        assert_eq!(check_agent_update(&first, &first.digest, Some(&failed_update)), AgentUpdate::UpToDate);
        assert_eq!(check_agent_update(&second, &first.digest, None), AgentUpdate::Required(&second));
        assert_eq!(
            check_agent_update(&second, &first.digest, Some(&failed_update)),
            AgentUpdate::Failed(&failed_update)
        );
        assert_eq!(
            check_agent_update(&third, &first.digest, Some(&failed_update)),
            AgentUpdate::Required(&third)
        );
    }
}
