//! Decides whether the agent replaces itself with the one that the manifest names.
//!
//! Only the head of the manifest is used, because the rest may be in a format that only the new agent can parse.

use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::status::GivenUp;

/// What a node does about its own agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentDue<'a> {
    /// It runs the one that it shall.
    Settled,
    /// It runs another, and is to be succeeded by this one.
    Succession(&'a Blob),
    /// The one that it shall run was given up here: the one that runs goes on.
    Resigned(&'a GivenUp),
}

/// Decides whether a node that runs the agent `running` is to replace it by `wanted`.
pub fn agent_due<'a>(wanted: &'a Blob, running: &Digest, given_up: Option<&'a GivenUp>) -> AgentDue<'a> {
    if wanted.digest == *running {
        return AgentDue::Settled;
    }
    match given_up.filter(|given_up| given_up.agent == wanted.digest) {
        Some(given_up) => AgentDue::Resigned(given_up),
        None => AgentDue::Succession(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_given_up_is_not_tried_again_until_another_is_wanted() {
        let blob = |text: &str| Blob { digest: Digest::of(text.as_bytes()), size: 1 };
        let (first, second, third) = (blob("1"), blob("2"), blob("3"));
        let given_up = GivenUp { agent: second.digest.clone(), reason: "it did not come up".to_owned() };
        assert_eq!(agent_due(&first, &first.digest, None), AgentDue::Settled);
        assert_eq!(agent_due(&first, &first.digest, Some(&given_up)), AgentDue::Settled);
        assert_eq!(agent_due(&second, &first.digest, None), AgentDue::Succession(&second));
        assert_eq!(agent_due(&second, &first.digest, Some(&given_up)), AgentDue::Resigned(&given_up));
        assert_eq!(agent_due(&third, &first.digest, Some(&given_up)), AgentDue::Succession(&third));
    }
}
