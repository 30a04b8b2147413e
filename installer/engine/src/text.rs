//! Describes changes and failures in messages.

use castrum_config::stack::{ChangeClass, Reversibility};
use castrum_model::names::Digest;
use castrum_planner::change::Difference;
use castrum_planner::record::Attribute;
use castrum_planner::safety::Violation;
use castrum_state::text::clean;

/// Names the class of a change, plus its reversibility unless the change is reversible or forbidden.
pub fn change_class(class: ChangeClass, undo: Reversibility) -> String {
    match (class, undo) {
        (ChangeClass::Forbidden, _) | (_, Reversibility::Reversible) => class.as_str().to_owned(),
        _ => format!("{}, {}", class.as_str(), undo.as_str()),
    }
}

/// Describes a difference in one line, for example `setting quotaBytes, 1 -> 2 (restart): REASON`.
pub fn difference_sentence(difference: &Difference) -> String {
    let values = match (&difference.from, &difference.to) {
        // Digests tell a reader nothing.
        (Some(from), Some(to))
            if matches!(difference.attribute, Attribute::Input(_))
                && [from, to].iter().any(|value| value.parse::<Digest>().is_ok()) =>
        {
            String::new()
        }
        (Some(from), Some(to)) => format!(", {} -> {}", clean(from), clean(to)),
        _ => String::new(),
    };
    let class = change_class(difference.class, difference.reversibility);
    format!("{}{values} ({class}): {}", clean(&difference.attribute.to_string()), clean(&difference.reason))
}

/// Describes a violated availability rule in one line, prefixed with the planning round that violates it, if known.
pub fn violation_sentence(violation: &Violation) -> String {
    let round = violation.round.map_or_else(String::new, |round| format!("round {round}: "));
    format!("{round}{}", clean(&violation.to_string()))
}
