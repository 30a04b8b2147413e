//! Reads and follows a project's journal of events.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use castrum_config::document::VariableInputs;
use castrum_planner::event::{Event, EventKind};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_state::store::{Project, read_blueprint, runs};

use crate::notifier::Notifier;

/// Opens the project of a blueprint. If the blueprint is invalid, falls back to the local journal in its
/// directory.
pub fn journal_project(
    file: &Path,
    inputs: &VariableInputs,
    notifier: &dyn Notifier,
) -> Result<Arc<Project>, Error> {
    match Context::load(file, inputs) {
        Ok(context) => Ok(context.project),
        Err(error) if error.class == ErrorClass::InvalidBlueprint => {
            if read_blueprint(file).is_ok() {
                notifier.note("note: the blueprint is invalid; showing the local journal in its directory\n");
            }
            Ok(Arc::new(Project::for_blueprint(file)))
        }
        Err(error) => Err(error),
    }
}

/// Reads the journal's events, oldest first. Skips unreadable lines, and tells the user how many.
pub fn read_events(project: &Project, notifier: &dyn Notifier) -> Result<Vec<Event>, Error> {
    let (events, skipped) = project.events()?;
    if skipped > 0 {
        let noun = if skipped == 1 { "line" } else { "lines" };
        notifier.note(&format!("note: skipped {skipped} unreadable {noun} of the journal\n"));
    }
    Ok(events)
}

/// Returns the events of the run `id`. The default is the last `apply` that had steps, or else the last run.
pub fn find_run(events: Vec<Event>, id: Option<&str>) -> Option<Vec<Event>> {
    let is_apply = |run: &&Vec<Event>| {
        matches!(&run[0].kind, EventKind::RunStarted { command, .. } if command == "apply")
            && run.iter().any(|event| matches!(event.kind, EventKind::StepStarted { .. }))
    };
    let all = runs(events);
    match id {
        Some(id) => all.into_iter().find(|run| run[0].run == id),
        None => all.iter().rfind(is_apply).or(all.last()).cloned(),
    }
}

/// Waits until a journal changes: with inotify for a local one on Linux, and otherwise by polling.
pub struct JournalWatch(Option<Arc<OwnedFd>>);

/// How often a journal is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl JournalWatch {
    pub fn new(project: &Project) -> Result<Self, Error> {
        if project.remote().is_some() {
            return Ok(Self(None));
        }
        let path = project.journal_path();
        Self::for_directory(path.parent().unwrap_or(Path::new(".")))
            .map_err(|error| Error::other(format!("cannot watch `{}`: {error}", path.display())))
    }

    #[cfg(target_os = "linux")]
    fn for_directory(dir: &Path) -> std::io::Result<Self> {
        use rustix::fs::inotify;
        let fd = inotify::init(inotify::CreateFlags::CLOEXEC)?;
        inotify::add_watch(&fd, dir, inotify::WatchFlags::MODIFY | inotify::WatchFlags::CREATE)?;
        Ok(Self(Some(Arc::new(fd))))
    }

    #[cfg(not(target_os = "linux"))]
    fn for_directory(dir: &Path) -> std::io::Result<Self> {
        std::fs::metadata(dir).map(|_| Self(None))
    }

    /// Waits until a file in the local journal's directory changes, or for 2 s if the journal is polled.
    pub async fn wait(&self) {
        let Some(fd) = &self.0 else {
            // Sleep on a thread, because Tokio's clock is virtual in a simulated cluster.
            let _ = tokio::task::spawn_blocking(|| std::thread::sleep(POLL_INTERVAL)).await;
            return;
        };
        let fd = Arc::clone(fd);
        // Read on a thread: the call blocks until the journal changes, or until the process exits.
        let _ = tokio::task::spawn_blocking(move || rustix::io::read(&fd, &mut [0; 4096])).await;
        // Events come in bursts, so wait briefly for the rest of the burst.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
