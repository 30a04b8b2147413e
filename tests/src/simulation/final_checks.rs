//! What must be so at the end of an act, whatever went wrong in it.

use std::collections::BTreeSet;

use castrum_model::keys::Stage;
use castrum_model::membership::Since;
use castrum_model::names::NodeName;
use castrum_planner::plan::Progress;

use super::run::{Ended, Player, Run, started};
use super::scenario::Deed;
use crate::assertions::portrait_of_whole;

impl Player {
    /// What must be so after an act whose last run was disturbed by nothing.
    pub(super) async fn in_the_end(&mut self, deed: &Deed) {
        let audit = self.rig.world.audit();
        if !audit.duplicates.is_empty() {
            self.watch.find("nothing is there twice", format!("{:?}", audit.duplicates));
        }
        if *deed == Deed::Destroy {
            if (audit.resources, audit.agents) != (0, 0) {
                self.watch.find("a destroy leaves nothing", format!("{:?}", self.rig.world.resources()));
            }
            return;
        }
        self.founded();
        self.whole();
        self.nothing_is_left_over();
        let before = self.rig.world.happenings().len();
        let Run { ended, events, .. } = self.run(&Deed::Again, None, 0).await;
        let again: Vec<_> = events.iter().filter_map(started).collect();
        let changed = &self.rig.world.happenings()[before..];
        if !again.is_empty() || !changed.is_empty() {
            self.watch.find("a second apply does nothing", format!("{again:?} {changed:?}"));
        }
        if !matches!(ended, Ended::Here(outcome) if outcome.progress == Some(Progress::Converged)) {
            self.watch.find("it converges", "the second apply does not");
        }
        self.seen.happenings = self.rig.world.happenings().len();
        self.watch.tally.runs += 1;
    }

    fn founded(&mut self) {
        let state = self.rig.project.lock().state;
        let (pinned, charters) = (state.bootstrap_nodes(), state.members());
        // In the place of one that is a member no more there is another, which founded nothing.
        let stays = |node: &NodeName| {
            // After a restore, all that are members then count as if from the beginning.
            !self.restored
                && charters
                    .values()
                    .any(|charter| charter.seats.get(node).is_some_and(|seat| seat.since == Since::Founding))
        };
        for (component, founders) in self.rig.world.founders() {
            if founders.len() > 1 {
                self.watch.find("a membership is founded once", format!("{component} by {founders:?}"));
            } else if founders.first() != pinned.get(&component) && founders.iter().all(stays) {
                let what = format!("{component} by {founders:?}, and {:?} is pinned", pinned.get(&component));
                self.watch.find("founders are pinned", what);
            }
        }
    }

    /// What was begun has come to its end: members are settled, keys are steady, and nothing is to be replaced any more.
    fn nothing_is_left_over(&mut self) {
        let (lock, keys) = (self.rig.project.lock(), self.rig.project.keys());
        self.watch.settled(&self.rig.desired(), lock.state.members());
        if keys.stage != Stage::Steady {
            self.watch.find("a rotation ends", format!("it is in the stage `{}`", keys.stage.as_str()));
        }
        if !lock.state.replaced_nodes().is_empty() {
            self.watch.find("a replacement ends", format!("{:?}", lock.state.replaced_nodes()));
        }
        if !lock.state.restores().is_empty() {
            self.watch.find("a restore ends", format!("{:?}", lock.state.restores()));
        }
    }

    /// All that is declared is there and healthy, and nothing else is.
    fn whole(&mut self) {
        let (rig, desired) = (&self.rig, self.rig.desired());
        let (is, shall) = (rig.world.portrait(), portrait_of_whole(rig));
        if let Some((node, lines)) = shall.iter().find(|(node, lines)| is.get(*node) != Some(lines)) {
            let what = format!("{node} is {:?}, and shall be {lines:?}", is.get(node));
            return self.watch.find("all that is declared is well", what);
        }
        if let Some(what) = self.watch.unwanted(&desired) {
            return self.watch.find("nodes take workload as they are to", what);
        }
        let declared: BTreeSet<_> = desired.resources.keys().cloned().collect();
        let exist = rig.world.resources();
        if exist != declared {
            let other: Vec<_> = exist.symmetric_difference(&declared).map(ToString::to_string).collect();
            return self.watch.find("nothing is orphaned or missing", format!("{other:?}"));
        }
        for (node, carried) in rig.world.carried() {
            let wanted = &desired.carried[&desired.nodes[&node].role];
            let other: Vec<_> = carried.iter().filter(|name| !wanted.contains(name)).collect();
            if !other.is_empty() {
                return self.watch.find("what was taken out is gone", format!("{other:?} on {node}"));
            }
        }
    }
}
