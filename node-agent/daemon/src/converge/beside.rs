//! Which actions may run beside each other.

use castrum_agent_core::Action;

/// Whether an action cannot begin while another is under way.
pub(super) fn exclude(running: &Action, next: &Action) -> bool {
    let whole_node = |action: &Action| {
        matches!(action, Action::Equip { .. } | Action::Activate { .. } | Action::Reload { .. })
    };
    let collects = |action: &Action| matches!(action, Action::Collect { .. });
    let process = |action: &Action| {
        let stops = matches!(
            action,
            Action::Stop { .. }
                | Action::Forget { .. }
                | Action::Join { .. }
                | Action::Leave { .. }
                | Action::Restore { .. }
                | Action::Seat { .. }
                | Action::Ask { .. }
        );
        action.component().filter(|_| stops || action.starts()).cloned()
    };
    running == next
        || collects(running)
        || collects(next)
        || (whole_node(running) && whole_node(next))
        || process(running).is_some_and(|component| process(next) == Some(component))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use castrum_model::names::Digest;

    use super::*;

    #[test]
    fn what_may_run_beside_what_is_a_table() {
        let etcd = || "etcd".parse().expect("a name");
        let docker = || "docker".parse().expect("a name");
        let digest = Digest::of(b"x");
        let start = Action::Start { component: etcd(), process: digest.clone() };
        let other = Action::Start { component: docker(), process: digest.clone() };
        let join = Action::Join { component: etcd() };
        let account = Action::Account { component: etcd(), account: "etcd".into() };
        let activate = Action::Activate { set: "1-x".into() };
        let reload = Action::Reload { units: digest };
        let none = BTreeSet::new;
        let collect =
            Action::Collect { stores: none(), configs: none(), sets: none(), blobs: BTreeSet::new() };
        assert!(exclude(&start, &start) && exclude(&start, &join) && exclude(&activate, &reload));
        assert!(!exclude(&start, &other) && !exclude(&start, &activate) && !exclude(&account, &start));
        for action in [&start, &account, &activate, &join] {
            assert!(exclude(&collect, action) && exclude(action, &collect), "{action:?}");
        }
    }
}
