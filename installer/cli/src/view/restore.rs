//! The confirmation text of `castrum restore`: which data is replaced and which is kept.

use std::collections::BTreeSet;

use castrum_engine::ops::RestorePreview;
use castrum_engine::text::{clean, utc};
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_planner::backup::Backup;

use super::backup::holds;
use super::names::ranges;
use super::style::duration;

/// What is lost, what stops and for how long, and what goes on.
pub fn restore_text(view: &RestorePreview<'_>, now: Timestamp) -> String {
    let told = |about: &&Backup| {
        let Backup { name, component, taken_at, .. } = about;
        let (at, age, held) = (utc(*taken_at), duration(now.since(*taken_at)), clean(&holds(about)));
        let goes = if view.lost == view.masters {
            format!("  lost:    what was written to {component} since then\n")
        } else if view.founded.contains(component) {
            founded(component)
        } else {
            together(
                component,
                &ranges(view.masters.difference(&view.lost).map(NodeName::as_str), usize::MAX),
            )
        };
        format!("`{}` takes {component} back by {age}, to {at} ({held}).\n{goes}\n", clean(name))
    };
    view.backups.iter().map(told).collect::<String>() + &without(view) + &beside(view)
}

fn founded(component: &ComponentName) -> String {
    format!(
        "  lost:    what was made, changed or removed in {component} since then, and all labels of its nodes\n\
         \x20 stops:   all that runs in {component}. It runs on until one master has founded {component} from the backup; then every\n\
         \x20          other node stops what it runs, joins that master, and is given work again. That takes about a minute\n\
         \x20 goes on: everything else, and whatever lies on the disks of nodes\n"
    )
}

fn together(component: &ComponentName, masters: &str) -> String {
    format!(
        "  lost:    what was written to {component} since then; each master keeps a copy of what it held\n\
         \x20 stops:   {component} on {masters}, all at once, for some seconds. What asks it meanwhile gets no answer\n\
         \x20 goes on: everything else, with all that runs\n"
    )
}

/// Who lays nothing down, since there is no machine to do so.
fn without(view: &RestorePreview<'_>) -> String {
    if view.lost.is_empty() {
        return String::new();
    }
    let lost = ranges(view.lost.iter().map(NodeName::as_str), usize::MAX);
    if view.lost != view.masters {
        return format!(
            "No machine is left of {lost}: others are made when the rest is restored, and let in then.\n\n"
        );
    }
    let restored: BTreeSet<&ComponentName> = view.backups.iter().map(|backup| &backup.component).collect();
    let anew = if view.founded.iter().any(|component| restored.contains(component)) {
        ""
    } else {
        "No backup of what ran on the nodes is named: it stops, and has to be deployed again.\n"
    };
    format!("All masters are lost. New ones are made first, and every other node joins them.\n{anew}\n")
}

/// What the blueprint leads to beside.
fn beside(view: &RestorePreview<'_>) -> String {
    if view.removed.is_empty() {
        return String::new();
    }
    let removed = ranges(view.removed.iter().map(String::as_str), usize::MAX);
    format!("Not declared any more, and removed with all that their disks hold: {removed}.\n\n")
}

#[cfg(test)]
mod tests {
    use castrum_model::names::Digest;
    use castrum_planner::backup::Content;

    use super::*;

    fn backup(component: &str, content: [(&str, u64); 2]) -> Backup {
        Backup {
            name: format!("{component}-20261127T000831Z"),
            cluster: "0123456789ab".parse().unwrap(),
            cluster_name: "demo".parse().unwrap(),
            component: component.parse().unwrap(),
            version: "1".to_owned(),
            node: "masters-1".parse().unwrap(),
            members: Vec::new(),
            taken_at: Timestamp(1_795_738_111_000),
            size: 1,
            sha256: Digest::of(b"x"),
            content: Content::from(content.map(|(key, value)| (key.to_owned(), value.into()))),
            verified: true,
        }
    }

    #[test]
    fn who_consents_knows_what_is_lost_what_stops_and_what_goes_on() {
        let (etcd, swarm) = (
            backup("etcd", [("hash", 1), ("revision", 7)]),
            backup("swarm", [("networks", 2), ("services", 4)]),
        );
        let names = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
        let mut view = RestorePreview {
            backups: vec![&etcd, &swarm],
            founded: ["swarm".parse().unwrap()].into(),
            masters: names(&["masters-1", "masters-2", "masters-3"]),
            lost: names(&["masters-3"]),
            removed: BTreeSet::new(),
        };
        let told = |view: &RestorePreview<'_>| restore_text(view, Timestamp(1_795_748_911_000));
        assert_eq!(
            told(&view),
            "\
`etcd-20261127T000831Z` takes etcd back by 3h 00m, to 2026-11-27T00:08:31Z (revision 7).
  lost:    what was written to etcd since then; each master keeps a copy of what it held
  stops:   etcd on masters-1, masters-2, all at once, for some seconds. What asks it meanwhile gets no answer
  goes on: everything else, with all that runs

`swarm-20261127T000831Z` takes swarm back by 3h 00m, to 2026-11-27T00:08:31Z (networks 2, services 4).
  lost:    what was made, changed or removed in swarm since then, and all labels of its nodes
  stops:   all that runs in swarm. It runs on until one master has founded swarm from the backup; then every
           other node stops what it runs, joins that master, and is given work again. That takes about a minute
  goes on: everything else, and whatever lies on the disks of nodes

No machine is left of masters-3: others are made when the rest is restored, and let in then.

"
        );
        view.lost = view.masters.clone();
        view.backups.pop();
        view.removed = ["agents-4", "agents-5"].map(str::to_owned).into();
        let all = told(&view);
        let rest =
            "Not declared any more, and removed with all that their disks hold: agents-4, agents-5.\n\n";
        let told = all.strip_suffix(rest).expect("what goes beside is told last");
        let last = "All masters are lost. New ones are made first, and every other node joins them.\n\
                    No backup of what ran on the nodes is named: it stops, and has to be deployed again.\n\n";
        assert!(told.ends_with(last), "{told}");
    }
}
