//! Plans that are kept in a file, to be carried out as they were shown or not at all.

use std::path::{Path, PathBuf};

use castrum_engine::project::{Project, is_stream, write_whole};
use castrum_model::names::Digest;
use castrum_planner::plan::Forecast;
use serde::{Deserialize, Serialize};

use super::fault::{Fault, code};
use super::output;

/// A plan kept in a file.
#[derive(Serialize, Deserialize)]
struct SavedPlan {
    format_version: u32,
    kind: String,
    blueprint: PathBuf,
    #[serde(flatten)]
    kept: Kept,
}

/// What an apply of a plan must find again.
#[derive(Serialize, Deserialize)]
pub(super) struct Kept {
    /// The digest of blueprint, lock file and steps.
    pub(super) digest: Digest,
    /// Whether nodes try once more what they went back from.
    #[serde(default)]
    pub(super) retry: bool,
}

const SAVED_PLAN: &str = "castrum-plan";

/// The digest of blueprint, lock file and steps.
pub(super) fn plan_digest(project: &Project, forecast: &Forecast) -> Result<Digest, Fault> {
    let blueprint = project.read_blueprint().map_err(|error| Fault::of(code::BLUEPRINT, &error))?;
    let lock = project.read_lock()?;
    let steps: Vec<_> = forecast.rounds.iter().map(|round| &round.steps).collect();
    let all =
        serde_json::to_vec(&(blueprint, lock, steps)).map_err(|error| Fault::of(code::ERROR, &error))?;
    Ok(Digest::of(&all))
}

/// Keeps what a plan of `blueprint` came to in the file `path`.
pub(super) fn keep(path: &Path, blueprint: &Path, kept: Kept) -> Result<(), Fault> {
    let saved = SavedPlan {
        format_version: 1,
        kind: SAVED_PLAN.to_owned(),
        blueprint: std::path::absolute(blueprint).unwrap_or_else(|_| blueprint.to_owned()),
        kept,
    };
    let text = serde_json::to_vec_pretty(&saved).map_err(|error| Fault::of(code::ERROR, &error))?;
    write_whole(path, &text, 0o600)
        .map_err(|error| Fault::new(code::ERROR, format!("cannot write `{}`: {error}", path.display())))?;
    output::note(&format!("kept in `{0}`; carry it out with `castrum apply {0}`\n", path.display()));
    Ok(())
}

/// The blueprint that `file` is, or that the plan kept in `file` was made from.
pub(super) fn saved_plan(file: &Path) -> Result<(PathBuf, Option<Kept>), Fault> {
    let is_json = !is_stream(file)
        && std::fs::File::open(file).is_ok_and(|mut open| {
            let mut first = [0; 1];
            std::io::Read::read_exact(&mut open, &mut first).is_ok() && first == *b"{"
        });
    if !is_json {
        return Ok((file.to_owned(), None));
    }
    let text = std::fs::read(file).map_err(|error| Fault::of(code::ERROR, &error))?;
    match serde_json::from_slice::<SavedPlan>(&text) {
        Ok(saved) if saved.kind == SAVED_PLAN && saved.format_version == 1 => {
            Ok((saved.blueprint, Some(saved.kept)))
        }
        _ => Ok((file.to_owned(), None)),
    }
}
