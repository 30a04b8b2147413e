//! Plans the infrastructure: networks, machines, and the enrollment of the agent on each machine.

pub(crate) mod enrollment;
pub(crate) mod removal;
pub(crate) mod resources;

use castrum_model::names::ResourcePath;

use crate::draft::{Draft, Wait};
use crate::plan::{Subject, WaitReason};

/// A wait that keeps the resource at `path` from being created or updated.
fn resource_wait(draft: &Draft<'_>, path: &ResourcePath, waits_for: WaitReason, last_seen: &str) -> Wait {
    let subject = Subject::Resource { path: path.clone() };
    Wait::new(subject, waits_for, last_seen.to_owned(), draft.observed.taken_at)
}

/// A wait that keeps the resource at `path` from being deleted.
fn removal_wait(draft: &Draft<'_>, path: &ResourcePath, waits_for: WaitReason, last_seen: &str) -> Wait {
    Wait::for_removal(path, waits_for, last_seen, draft.observed.taken_at)
}
