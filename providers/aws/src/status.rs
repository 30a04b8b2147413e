//! Derives the status of a resource from the AWS objects that carry its tags, and chooses which duplicate to keep.

use castrum_model::names::{Digest, ResourcePath};
use castrum_provider::{Change, Failure, ObservedResource};

use crate::failure::not_owned;
use crate::list::OwnedObject;
use crate::site::AwsProvider;

/// The `Change` to report for an `ensure` call.
pub(crate) fn change_of(created: bool, changed: bool) -> Change {
    match (created, changed) {
        (true, _) => Change::Created,
        (false, true) => Change::Changed,
        (false, false) => Change::Unchanged,
    }
}

/// Splits objects with the same tags into the one to keep and its duplicates. Prefers an object that is in
/// use, then a completely created one, then the lowest id.
pub(crate) fn split_duplicates<T>(
    mut parts: Vec<OwnedObject<T>>,
    used: impl Fn(&T) -> bool,
) -> (Option<OwnedObject<T>>, Vec<OwnedObject<T>>) {
    parts.sort_by_cached_key(|part| (!used(&part.inner), part.label.is_pending(), part.id.clone()));
    let mut parts = parts.into_iter();
    (parts.next(), parts.collect())
}

/// Collects the reasons why a resource is not ready.
#[derive(Debug)]
pub(crate) struct StatusBuilder {
    path: ResourcePath,
    id: String,
    spec: Option<Digest>,
    problems: Vec<String>,
}

impl StatusBuilder {
    /// Starts the status from the resource's main object.
    pub(crate) fn new<T>(aws: &AwsProvider, part: &OwnedObject<T>) -> Self {
        let problems = part.label.drift(&aws.cluster).map(str::to_owned).into_iter().collect();
        Self { path: part.label.path.clone(), id: part.id.clone(), spec: part.label.spec.clone(), problems }
    }

    /// The status of a resource whose main object is gone, leaving only the object `id`.
    pub(crate) fn remnant(path: &ResourcePath, id: &str, kind: &str) -> Self {
        let problems = vec![format!("only its {kind} is left")];
        Self { path: path.clone(), id: id.to_owned(), spec: None, problems }
    }

    /// Records a reason why the resource is not ready.
    pub(crate) fn add_problem(&mut self, problem: impl Into<String>) {
        self.problems.push(problem.into());
    }

    /// Notes duplicates that Castrum created, so that the plan shows their deletion.
    pub(crate) fn duplicates<T>(&mut self, parts: &[OwnedObject<T>]) {
        for OwnedObject { id, .. } in parts {
            self.add_problem(format!(
                "an interrupted or concurrent run created the duplicate {id}, which will be deleted"
            ));
        }
    }

    /// Notes a part that the resource no longer needs, so that the plan shows its deletion.
    pub(crate) fn surplus(&mut self, kind: &str, id: &str) {
        self.add_problem(format!("its {kind} {id} is not needed and will be deleted"));
    }

    /// Notes a duplicate instance or volume. It will only be deleted if its creation was never completed.
    pub(crate) fn stateful_duplicate<T>(&mut self, other: &OwnedObject<T>) {
        if other.label.is_pending() {
            self.duplicates(std::slice::from_ref(other));
        } else {
            self.add_problem(format!("it has the duplicate {}, which may hold data", other.id));
        }
    }

    /// Records `problem` unless `condition` holds.
    pub(crate) fn require(&mut self, condition: bool, problem: &str) {
        if !condition {
            self.add_problem(problem);
        }
    }

    /// Builds the status. The resource is ready if no problem was recorded.
    pub(crate) fn build(self) -> ObservedResource {
        let Self { path, id, spec, problems } = self;
        let note = (!problems.is_empty()).then(|| problems.join("; "));
        ObservedResource { path, id, spec, ready: problems.is_empty(), note, machine: None }
    }
}

/// Fails unless `duplicate` was left by an incomplete creation, and so has never held data.
pub(crate) fn require_disposable<T>(duplicate: &OwnedObject<T>) -> Result<(), Failure> {
    if duplicate.label.is_pending() {
        return Ok(());
    }
    let text = format!("`{}` has the duplicate {}, which may hold data", duplicate.label.path, duplicate.id);
    Err(not_owned(text).with_hint("delete the one that you do not need, or remove its `castrum-id` tag"))
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ClusterId;

    use super::*;
    use crate::labels::{self, OwnerTags};

    fn part(id: &str, used: bool) -> OwnedObject<bool> {
        let path: ResourcePath = "here/network/nodes".parse().expect("a path");
        let cluster = ClusterId::from_bytes([7; 6]);
        let tags = labels::tags(&cluster, &path, &Digest::of(b"spec"), "vpc");
        let label = OwnerTags::read(&cluster, tags.iter().map(|(key, value)| (*key, value.as_str())));
        OwnedObject { label: label.expect("ours"), id: id.to_owned(), inner: used }
    }

    fn keep_order(parts: &[(&str, bool)]) -> Vec<String> {
        let (primary, duplicates) =
            split_duplicates(parts.iter().map(|(id, used)| part(id, *used)).collect(), |used| *used);
        primary.into_iter().chain(duplicates).map(|part| part.id).collect()
    }

    #[test]
    fn duplicate_in_use_is_kept_before_the_lowest_id() {
        assert_eq!(keep_order(&[("vpc-2", false), ("vpc-1", false)]), ["vpc-1", "vpc-2"]);
        assert_eq!(
            keep_order(&[("vpc-1", false), ("vpc-2", true), ("vpc-0", false)]),
            ["vpc-2", "vpc-0", "vpc-1"]
        );
        assert!(keep_order(&[]).is_empty());
    }
}
