//! Which versions a component may go to from which, and whether it may come back.
//!
//! Debian's versions are `[epoch:]upstream[-revision]`; compared is the upstream version up to its second number, since
//! that is where programs break with what they wrote before.

use serde::{Deserialize, Serialize};

use super::{Class, Undo};

/// How far a version may move, as the stack declares it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct VersionRule {
    /// The package whose version counts.
    pub package: String,
    /// How far it may go forward at once.
    pub forward: Reach,
    /// How far it may go back. A step forward that goes further is irreversible.
    pub back: Reach,
    /// Why, in a sentence.
    pub reason: String,
}

/// How far one version is from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reach {
    /// The same first two numbers.
    Patch,
    /// The next second number, under the same first.
    Minor,
    /// The next first number.
    Major,
    /// Anywhere.
    Any,
}

/// What a step from one version to another means.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    /// How disruptive the step is.
    pub class: Class,
    /// Whether the step can be rolled back.
    pub undo: Undo,
    /// Why the step has this class.
    pub reason: String,
    /// What to do instead, if the step is forbidden.
    pub remedy: Option<String>,
}

impl VersionRule {
    /// Judges a step. `still` is whether nothing is known to have been migrated past the version that it goes to.
    pub fn judge(&self, from: &str, to: &str, still: bool) -> Step {
        let Some((reach, forward)) = distance(from, to) else {
            let reason = format!("`{from}` and `{to}` cannot be compared");
            return self.forbidden(reason, from);
        };
        if forward {
            if reach > self.forward {
                let reason = format!("it goes too far at once. {}", self.reason);
                return Step {
                    remedy: Some(format!(
                        "go in smaller steps: take `{}` from a release with a version in between",
                        self.package
                    )),
                    ..self.forbidden(reason, from)
                };
            }
            let undo = if reach > self.back { Undo::Irreversible } else { Undo::Reversible };
            let reason = if reach > self.back { self.reason.clone() } else { PROGRAM.to_owned() };
            return Step { class: Class::Restart, undo, reason, remedy: None };
        }
        if reach > self.back && !still {
            return self.forbidden(format!("there is no way back. {}", self.reason), from);
        }
        Step { class: Class::Restart, undo: Undo::Reversible, reason: PROGRAM.to_owned(), remedy: None }
    }

    fn forbidden(&self, reason: String, from: &str) -> Step {
        let remedy = Some(format!("stay at `{}` {from}", self.package));
        Step { class: Class::Forbidden, undo: Undo::Irreversible, reason, remedy }
    }
}

/// The reason given for a restart that a new version causes.
pub const PROGRAM: &str = "its process runs another program";

/// How far `to` is from `from`, and whether it is newer; `None` if either has no numbers.
fn distance(from: &str, to: &str) -> Option<(Reach, bool)> {
    let (from, to) = (numbers(from)?, numbers(to)?);
    let forward = to >= from;
    let (low, high) = if forward { (from, to) } else { (to, from) };
    let reach = match (high.0 - low.0, high.1.checked_sub(low.1)) {
        (0, Some(0)) => Reach::Patch,
        (0, Some(1)) => Reach::Minor,
        (1, _) => Reach::Major,
        _ => Reach::Any,
    };
    Some((reach, forward))
}

/// The first two numbers of the upstream version.
fn numbers(version: &str) -> Option<(u64, u64)> {
    let upstream = version.split_once(':').map_or(version, |(_, rest)| rest);
    let mut parts = upstream.split(|c: char| !c.is_ascii_digit());
    let first = parts.next()?.parse().ok()?;
    let second =
        if upstream[first_len(upstream)..].starts_with('.') { parts.next()?.parse().ok()? } else { 0 };
    Some((first, second))
}

fn first_len(text: &str) -> usize {
    text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(forward: Reach, back: Reach) -> VersionRule {
        VersionRule { package: "p".to_owned(), forward, back, reason: "So it is.".to_owned() }
    }

    #[test]
    fn the_first_two_numbers_of_debians_versions_are_compared() {
        for (from, to, expected) in [
            ("3.4.23-4+b4", "3.5.16-4", Some((Reach::Minor, true))),
            ("3.4.23-4+b4", "3.4.27-1", Some((Reach::Patch, true))),
            ("3.5.16-4", "3.4.23-4+b4", Some((Reach::Minor, false))),
            ("20.10.24+dfsg1-1+deb12u1", "26.1.5+dfsg1-9", Some((Reach::Any, true))),
            ("1:1.9-1", "1:2.3-1", Some((Reach::Major, true))),
            ("2.42.0+ds-5+b5", "2.53.3+ds1-2", Some((Reach::Any, true))),
            ("7-1", "8~rc1", Some((Reach::Major, true))),
            ("7-1", "7.1", Some((Reach::Minor, true))),
            ("trunk", "3.4", None),
        ] {
            assert_eq!(distance(from, to), expected, "{from} to {to}");
        }
    }

    #[test]
    fn a_step_is_refused_where_it_goes_too_far_and_marked_where_it_cannot_be_undone() {
        let told = |rule: VersionRule, from: &str, to: &str, still: bool| {
            let step = rule.judge(from, to, still);
            (step.class, step.undo)
        };
        let strict = || rule(Reach::Minor, Reach::Patch);
        assert_eq!(told(strict(), "3.4.23-4", "3.5.16-4", false), (Class::Restart, Undo::Irreversible));
        assert_eq!(told(strict(), "3.4.23-4", "3.4.27-1", false), (Class::Restart, Undo::Reversible));
        assert_eq!(told(strict(), "3.4.27-1", "3.4.23-4", false), (Class::Restart, Undo::Reversible));
        assert_eq!(told(strict(), "3.4.23-4", "3.6.0-1", false).0, Class::Forbidden);
        assert_eq!(told(strict(), "3.5.16-4", "3.4.23-4", false).0, Class::Forbidden);
        assert_eq!(told(strict(), "3.5.16-4", "3.4.23-4", true), (Class::Restart, Undo::Reversible));
        assert_eq!(told(strict(), "3.5.16-4", "git", false).0, Class::Forbidden);
        let free = || rule(Reach::Any, Reach::Any);
        assert_eq!(told(free(), "2.42.0", "1.0", false), (Class::Restart, Undo::Reversible));
    }
}
