//! Builds the results of `observe` and `ensure`.

use castrum_model::names::{Digest, ResourcePath};
use castrum_provider::{Change, ObservedResource, resource_status};

/// The `Change` to report for an `ensure` call.
pub fn change_of(created: bool, changed: bool) -> Change {
    match (created, changed) {
        (true, _) => Change::Created,
        (false, true) => Change::Changed,
        (false, false) => Change::Unchanged,
    }
}

/// Collects the reasons why a resource is not ready.
#[derive(Debug)]
pub struct StatusBuilder {
    path: ResourcePath,
    id: String,
    spec: Option<Digest>,
    problems: Vec<String>,
}

impl StatusBuilder {
    /// Starts the status from the id of the resource's main object and the spec digest that is recorded on it.
    pub fn new(path: &ResourcePath, id: &str, spec: Option<Digest>) -> Self {
        Self { path: path.clone(), id: id.to_owned(), spec, problems: Vec::new() }
    }

    /// The status of a resource whose main object is gone, leaving only the object `id`.
    pub fn remnant(path: &ResourcePath, id: &str, object_type: impl std::fmt::Display) -> Self {
        Self { problems: vec![format!("only its {object_type} is left")], ..Self::new(path, id, None) }
    }

    /// Records a reason why the resource is not ready.
    pub fn add_problem(&mut self, problem: impl Into<String>) {
        self.problems.push(problem.into());
    }

    /// Records `problem` unless `condition` holds.
    pub fn require(&mut self, condition: bool, problem: &str) {
        if !condition {
            self.add_problem(problem);
        }
    }

    /// Notes a duplicate that Castrum created, so that the plan shows its deletion.
    pub fn duplicate(&mut self, id: &str) {
        self.add_problem(format!(
            "an interrupted or concurrent run created the duplicate {id}, which will be deleted"
        ));
    }

    /// Builds the status. The resource is ready if no problem was recorded.
    pub fn build(self) -> ObservedResource {
        let Self { path, id, spec, problems } = self;
        resource_status(path, id, spec, (!problems.is_empty()).then(|| problems.join("; ")))
    }
}
