//! Orders the changes to a security group's rules, so that the group stays within its quota and no allowed traffic stops.

use super::rules::{Rule, Rules, Source};

/// A change of one group's inbound rules.
pub(super) struct Transition<'a> {
    pub(super) existing: &'a Rules,
    pub(super) desired: &'a Rules,
    /// The ID of the group that all machines are in.
    pub(super) shared_group: &'a str,
    /// The rules of the shared group, which apply to all machines already.
    pub(super) shared_rules: &'a Rules,
    /// How many more rules the group can hold.
    pub(super) room: usize,
}

/// Rules to add, and then rules to remove.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) authorize: Rules,
    pub(super) revoke: Rules,
}

impl Transition<'_> {
    /// The steps that lead to the desired rules. A group with enough room needs at most one.
    pub(super) fn steps(&self) -> Vec<Step> {
        let mut obsolete = self.existing - self.desired;
        let mut missing: Vec<_> = self.desired.difference(self.existing).cloned().collect();
        // A rule for the shared group frees the room of several rules for single roles.
        missing.sort_by_key(|rule| rule.source_group() != Some(self.shared_group));

        let mut room = self.room;
        let mut steps = Vec::new();
        while !missing.is_empty() || !obsolete.is_empty() {
            let authorize: Rules = missing.drain(..room.min(missing.len())).collect();
            let revoke: Rules =
                obsolete.iter().filter(|rule| self.can_revoke(rule, &missing)).cloned().collect();
            obsolete = &obsolete - &revoke;

            if authorize.is_empty() && revoke.is_empty() {
                // No room can be freed. AWS accepts the remaining rules if the account's quota was raised.
                room = missing.len();
            } else {
                room = room - authorize.len() + revoke.len();
                steps.push(Step { authorize, revoke });
            }
        }
        steps
    }

    /// Whether no desired traffic depends on an `obsolete` rule while the `missing` ones are absent.
    fn can_revoke(&self, obsolete: &Rule, missing: &[Rule]) -> bool {
        let successor = obsolete.with_source(Source::Group(self.shared_group.to_owned()));
        let is_declared = self.shared_rules.contains(&successor) || self.desired.contains(&successor);
        let is_superseded = obsolete.source_group().is_some() && is_declared && !missing.contains(&successor);
        is_superseded || !missing.iter().any(|rule| rule.overlaps(obsolete))
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::network::{Port, Protocol};

    use super::*;

    fn rules(ports: &[u16], sources: &[&str]) -> Rules {
        let rule = |number, source: &str| {
            let kind = if source.contains('/') { Source::V4 } else { Source::Group };
            Rule::new(Port { number, protocol: Protocol::Tcp }.into(), kind(source.to_owned()))
        };
        ports.iter().flat_map(|port| sources.iter().map(move |source| rule(*port, source))).collect()
    }

    /// The numbers of the rules that each step adds and removes.
    fn sizes(existing: &Rules, desired: &Rules, room: usize) -> Vec<(usize, usize)> {
        let shared_rules = &rules(&[7443], &["shared"]);
        let steps = Transition { existing, desired, shared_group: "shared", shared_rules, room }.steps();
        steps.iter().map(|step| (step.authorize.len(), step.revoke.len())).collect()
    }

    #[test]
    fn full_group_changes_to_the_shared_source_before_it_gains_other_rules() {
        let existing = rules(&[5000, 6443, 6514, 7443, 10250], &["masters", "agents", "public"]);
        let admin = rules(&[22, 6443, 7443], &["100.64.0.1/32", "100.64.0.2/32"]);
        let desired = &rules(&[5000, 6443, 6514, 10250], &["shared"]) | &admin;

        assert_eq!(sizes(&existing, &desired, 0), [(0, 3), (3, 9), (7, 3)]);
        assert_eq!(sizes(&existing, &desired, 10), [(10, 15)]);
        assert_eq!(sizes(&desired, &desired, 0), []);
    }

    #[test]
    fn range_is_removed_first_only_if_no_new_range_overlaps_it() {
        let admin = |range| rules(&[22, 6443], &[range]);
        let existing = admin("100.64.0.1/32");

        assert_eq!(sizes(&existing, &admin("100.64.9.0/24"), 0), [(0, 2), (2, 0)]);
        assert_eq!(sizes(&existing, &admin("100.64.0.0/24"), 1), [(1, 1), (1, 1)]);
        assert_eq!(sizes(&existing, &admin("100.64.0.0/24"), 0), [(2, 2)]);
    }
}
