//! Derives the status of a resource from the AWS objects that carry its tags, and chooses which duplicate to keep.

use castrum_model::names::{Digest, ResourcePath};
use castrum_provider::{Change, Failure, ResourceSeen};

use crate::failure::not_ours;
use crate::list::Part;
use crate::site::Place;

/// What was done, in the words of the contract.
pub(crate) fn change_of(created: bool, touched: bool) -> Change {
    match (created, touched) {
        (true, _) => Change::Created,
        (false, true) => Change::Changed,
        (false, false) => Change::Unchanged,
    }
}

/// Of several under one label the one that stays: one that is used, then one whose creation was completed, then the first
/// by its id. The others come after it.
pub(crate) fn settle<T>(
    mut parts: Vec<Part<T>>,
    used: impl Fn(&T) -> bool,
) -> (Option<Part<T>>, Vec<Part<T>>) {
    parts.sort_by_cached_key(|part| (!used(&part.it), part.label.is_pending(), part.id.clone()));
    let mut parts = parts.into_iter();
    (parts.next(), parts.collect())
}

/// A resource as it was found, while its state is judged.
#[derive(Debug)]
pub(crate) struct Found {
    path: ResourcePath,
    id: String,
    spec: Option<Digest>,
    lacks: Vec<String>,
}

impl Found {
    /// What a part that was found tells; the main part comes first.
    pub(crate) fn new<T>(place: &Place, part: &Part<T>) -> Self {
        let lacks = part.label.drift(&place.cluster).map(str::to_owned).into_iter().collect();
        Self { path: part.label.path.clone(), id: part.id.clone(), spec: part.label.spec.clone(), lacks }
    }

    /// The main part is gone, and this is left.
    pub(crate) fn remnant(path: &ResourcePath, id: &str, what: &str) -> Self {
        Self {
            path: path.clone(),
            id: id.to_owned(),
            spec: None,
            lacks: vec![format!("only its {what} is left")],
        }
    }

    /// Notes what is wrong or awaited.
    pub(crate) fn lacks(&mut self, what: impl Into<String>) {
        self.lacks.push(what.into());
    }

    /// Notes duplicates that Castrum created, so that the plan shows their deletion.
    pub(crate) fn duplicates<T>(&mut self, parts: &[Part<T>]) {
        for Part { id, .. } in parts {
            self.lacks(format!(
                "an interrupted or concurrent run created the duplicate {id}, which will be deleted"
            ));
        }
    }

    /// Notes a part that the resource no longer needs, so that the plan shows its deletion.
    pub(crate) fn surplus(&mut self, kind: &str, id: &str) {
        self.lacks(format!("its {kind} {id} is not needed and will be deleted"));
    }

    /// Notes a duplicate of a resource that holds data. It is only deleted if its creation was never completed.
    pub(crate) fn stateful_duplicate<T>(&mut self, other: &Part<T>) {
        if other.label.is_pending() {
            self.duplicates(std::slice::from_ref(other));
        } else {
            self.lacks(format!("it has the duplicate {}, which may hold data", other.id));
        }
    }

    /// Notes it unless `held`.
    pub(crate) fn must(&mut self, held: bool, what: &str) {
        if !held {
            self.lacks(what);
        }
    }

    /// The same without what somebody else changed, where the tags were just written.
    pub(crate) fn seen(self) -> ResourceSeen {
        let note = (!self.lacks.is_empty()).then(|| self.lacks.join("; "));
        ResourceSeen {
            path: self.path,
            id: self.id,
            spec: self.spec,
            ready: self.lacks.is_empty(),
            note,
            machine: None,
        }
    }
}

/// Fails unless `duplicate` was left by an incomplete creation, and so has never held data.
pub(crate) fn require_disposable<T>(duplicate: &Part<T>) -> Result<(), Failure> {
    if duplicate.label.is_pending() {
        return Ok(());
    }
    let text = format!("`{}` has the duplicate {}, which may hold data", duplicate.label.path, duplicate.id);
    Err(not_ours(text).with_hint("delete the one that you do not need, or remove its `castrum-id` tag"))
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ClusterId;

    use super::*;
    use crate::labels::{self, Label};

    fn part(id: &str, it: bool) -> Part<bool> {
        let path: ResourcePath = "here/network/nodes".parse().expect("a path");
        let cluster = ClusterId::from_bytes([7; 6]);
        let tags = labels::tags(&cluster, &path, &Digest::of(b"spec"), "vpc");
        let label = Label::read(&cluster, tags.iter().map(|(key, value)| (*key, value.as_str())));
        Part { label: label.expect("ours"), id: id.to_owned(), it }
    }

    fn kept(parts: &[(&str, bool)]) -> Vec<String> {
        let (kept, rest) = settle(parts.iter().map(|(id, used)| part(id, *used)).collect(), |used| *used);
        kept.into_iter().chain(rest).map(|part| part.id).collect()
    }

    #[test]
    fn of_several_the_used_one_stays_and_then_the_first() {
        assert_eq!(kept(&[("vpc-2", false), ("vpc-1", false)]), ["vpc-1", "vpc-2"]);
        assert_eq!(kept(&[("vpc-1", false), ("vpc-2", true), ("vpc-0", false)]), ["vpc-2", "vpc-0", "vpc-1"]);
        assert!(kept(&[]).is_empty());
    }
}
