//! Loads and validates a blueprint with its stack, and gives access to its lock file and keyring.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use castrum_artifacts::{Order, orders};
use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Document, Findings, Problem, read};
use castrum_config::stack::{Stack, StackFiles, own_check_file};
use castrum_config::{check, stacks};
use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ComponentName, Digest};
use castrum_model::os::{RELEASE, SUITE};
use castrum_planner::change::{Change, Holdings, Remade, changes};
use castrum_planner::desired::{Desired, resolve};
use castrum_planner::lock::{Applied, Lock, LockedImage, Makeup, machines, makeups};

use super::error::{Error, ErrorClass};
use super::files::read_blueprint;
use super::validation;
use crate::keyring::trust::Trust;
use crate::keyring::{KeyringFile, Unlock, storage_of};
use crate::pin::PinError;
use crate::reconcile::Sites;
use crate::state::{Project, ReadBlueprintError, is_stream};

/// A blueprint that was read and checked, with its stack.
pub struct Context {
    /// The project folder.
    pub project: Arc<Project>,
    /// The blueprint.
    pub blueprint: Blueprint,
    /// The text of the stack's folder.
    pub files: StackFiles,
    /// The stack.
    pub stack: Stack,
    /// What should be known though it is no error, rendered.
    pub warnings: String,
    /// Every warning, including those about sites whose provider could not validate their settings.
    pub findings: Findings,
    document: Document,
}

impl Context {
    /// Reads and checks a blueprint and the stack that it names.
    pub fn load(path: &Path) -> Result<Self, Error> {
        if is_stream(path) {
            let text = format!(
                "this command cannot read the blueprint from `{}`: the lock file and `.castrum/` are kept next to the \
                 blueprint file",
                path.display()
            );
            let hint = "save the blueprint to a file; only `validate` and `fmt` read from a pipe";
            return Err(Error::new(ErrorClass::Usage, text).hint(hint));
        }
        let bytes = Project::of(path).read_blueprint().map_err(|error| missing(&error, path))?;
        Self::of(path, &bytes)
    }

    /// The same as if the file at `path` held these bytes.
    pub(super) fn of(path: &Path, bytes: &[u8]) -> Result<Self, Error> {
        let context = Self::validated(path, bytes)?;
        let project = Project::of(path).for_cluster(&context.blueprint.name)?;
        let project = project.with_state(context.blueprint.state.as_ref())?;
        Ok(Self { project: Arc::new(project), ..context })
    }

    /// Validates a blueprint, which may be a pipe, and checks that its local lock file belongs to it. Needs no credentials.
    pub fn validate(path: &Path) -> Result<Self, Error> {
        let context = Self::validated(path, &read_blueprint(path)?)?;
        if !is_stream(path) {
            Project::of(path).for_cluster(&context.blueprint.name)?;
        }
        Ok(context)
    }

    /// Validates a blueprint without opening its remote state, so no credentials are needed.
    fn validated(path: &Path, bytes: &[u8]) -> Result<Self, Error> {
        // Relative paths in a piped blueprint start at the working directory.
        let project = Project::of(if is_stream(path) { Path::new("-") } else { path });
        let document = read(&path.display().to_string(), bytes);
        let checked = check::check(&document).map_err(Error::invalid)?;
        let (blueprint, warnings) = (checked.blueprint, checked.warnings.render());
        let mut files = stack_files(&document, &blueprint, &project)?;
        let stack = Stack::read(&files).and_then(|stack| stack.with_checks(&blueprint.checks));
        let stack = stack.map_err(|error| Error::of(ErrorClass::InvalidBlueprint, &error))?;
        files.append(&mut own_checks(&document, &blueprint, project.folder())?);
        let problems = validation::check(&blueprint, &stack);
        let mut findings = document.findings_with(&problems);
        findings.list.extend(checked.warnings.list);
        findings.list.sort_by_key(|finding| (finding.line, finding.column));
        if problems.iter().any(|problem| problem.code != Code::Advice) {
            return Err(Error::invalid(findings));
        }
        let context =
            Self { project: Arc::new(project), blueprint, files, stack, warnings, findings, document };
        context.try_render()?;
        Ok(context)
    }

    /// The lock file; `None` if nothing was ever applied.
    pub fn lock(&self) -> Result<Option<Lock>, Error> {
        Ok(self.project.read_lock()?)
    }

    /// The lock file of a cluster that must exist.
    pub fn existing_lock(&self) -> Result<Lock, Error> {
        self.lock()?.ok_or_else(|| {
            let path = self.project.blueprint_path().display().to_string();
            Error::new(ErrorClass::Other, format!("there is no cluster of `{path}` yet: it has no lock file"))
                .hint(format!("make it with `castrum apply {path}`"))
        })
    }

    /// The desired cluster.
    pub(super) fn desired(&self, lock: &Lock, sites: &Sites) -> Result<Desired, Error> {
        let desired = resolve(&self.blueprint, &self.stack, lock, &sites.abilities());
        desired.map_err(|error| Error::of(ErrorClass::InvalidBlueprint, &error))
    }

    /// The providers and the desired cluster, with placeholders for anything that `lock` does not pin yet.
    pub async fn resolve(&self, lock: Option<Lock>) -> Result<(Sites, Desired), Error> {
        let lock = assumed_lock(self, lock);
        let sites = self.sites(&lock).await?;
        let desired = self.desired(&lock, &sites)?;
        Ok((sites, desired))
    }

    /// The source of each component's bundle.
    pub(super) fn orders(&self) -> Result<BTreeMap<ComponentName, Order>, PinError> {
        Ok(orders(&self.stack, &self.files, &self.blueprint.stack)?)
    }

    /// What is otherwise of machines than they were made as.
    pub(super) fn remade(&self, lock: &Lock, sites: &Sites) -> Remade {
        let abilities = sites.abilities();
        Remade::of(lock, machines(&self.blueprint, &abilities), &abilities)
    }

    /// What to know of components that are pinned from another release than the one that is named by now.
    pub(super) fn other_releases(&self, lock: Option<&Lock>) -> String {
        let mut text = String::new();
        for (name, locked) in lock.into_iter().flat_map(|lock| &lock.pins.components) {
            let (named, pinned) = (self.blueprint.stack.release_of(name.as_str()), locked.release.as_deref());
            if named != pinned && !locked.packages.is_empty() {
                let (named, pinned) = (named.unwrap_or(SUITE), pinned.unwrap_or(SUITE));
                let _ = writeln!(
                    text,
                    "note: `{name}` is pinned from `{pinned}`, and `{named}` is named; `castrum upgrade` takes it from there"
                );
            }
        }
        text
    }

    /// What each component is made of, as it is pinned.
    pub(super) fn makeups(&self, lock: &Lock) -> BTreeMap<ComponentName, Makeup> {
        makeups(&self.stack, &self.blueprint.stack, &lock.pins)
    }

    /// What is otherwise than it was applied, where some node may hold that.
    pub(super) fn changes(
        &self,
        lock: Option<&Lock>,
        makeups: &BTreeMap<ComponentName, Makeup>,
        holdings: &Holdings,
    ) -> Vec<Change> {
        let none = Applied::new();
        changes(lock.map_or(&none, |lock| lock.state.applied_components()), &self.stack, makeups, holdings)
    }

    /// The keyring file of the cluster.
    pub(super) fn keyring(&self, cluster: &ClusterId) -> Result<KeyringFile, Error> {
        let unlock = Unlock::from_env(cluster, &|name| std::env::var_os(name))?;
        Ok(KeyringFile::at(storage_of(&self.project)?, cluster.clone(), unlock))
    }

    /// The keyring in use; it must exist.
    pub(super) fn trust(&self, cluster: &ClusterId) -> Result<Arc<Trust>, Error> {
        Ok(Arc::new(Trust::open(self.keyring(cluster)?, self.blueprint.access.authorized_keys.clone())?))
    }

    /// Whether the keyring exists.
    pub(super) fn has_keyring(&self) -> Result<bool, Error> {
        Ok(storage_of(&self.project)?.exists()?)
    }

    /// What is wrong with the blueprint, at its places.
    pub(super) fn invalid(&self, problems: &[Problem]) -> Error {
        Error::invalid(self.document.findings_with(problems))
    }

    /// Parses every template, so that a syntax error is found before anything is created.
    fn try_render(&self) -> Result<(), Error> {
        let lock = assumed_lock(self, None);
        let renderer = castrum_planner::desired::renderer(&self.blueprint, &self.stack, &lock);
        renderer.map(drop).map_err(|error| Error::of(ErrorClass::InvalidBlueprint, &error))
    }
}

/// The placeholder that previews use for an image that is not pinned yet.
pub(super) const UNPINNED_IMAGE: &str = "not-pinned-yet";

/// The lock with what is not pinned yet, or comes from another source by now, filled in by stand-ins, for previews: `apply`
/// pins the real ones.
pub(super) fn assumed_lock(context: &Context, lock: Option<Lock>) -> Lock {
    let stand_in =
        |what: &str| Blob { digest: Digest::of(format!("not pinned yet: {what}").as_bytes()), size: 0 };
    let mut lock =
        lock.unwrap_or_else(|| Lock::new(ClusterId::from_bytes([0; 6]), context.blueprint.name.clone()));
    lock.pins.agent.get_or_insert_with(|| stand_in("agent"));
    for site in context.blueprint.sites.keys() {
        let image = LockedImage { release: RELEASE.to_owned(), id: UNPINNED_IMAGE.to_owned() };
        lock.pins.images.entry(site.clone()).or_insert(image);
    }
    // A file that the stack lacks is for `apply` to complain about.
    for (name, order) in context.orders().unwrap_or_default() {
        let (source, locked) = (order.digest(), lock.pins.components.entry(name.clone()).or_default());
        if locked.bundle.is_none() || locked.source.as_ref() != Some(&source) {
            locked.bundle = Some(stand_in(&format!("{name} of {source}")));
        }
    }
    lock
}

fn missing(error: &ReadBlueprintError, path: &Path) -> Error {
    let err = Error::of(ErrorClass::InvalidBlueprint, error);
    if path.exists() { err } else { err.hint("write one with `castrum init`, or name another file") }
}

fn stack_files(document: &Document, blueprint: &Blueprint, project: &Project) -> Result<StackFiles, Error> {
    let name = &blueprint.stack.name;
    let (read, hint) = if name.contains('/') {
        let root = project.folder().join(name);
        let mut files = StackFiles::new();
        let gathered = gather(&root, &root, &mut files).map(|()| files);
        (gathered.map_err(|error| format!("cannot read the folder `{}`: {error}", root.display())), None)
    } else {
        let known = stacks::NAMES.join(", ");
        let hint = format!("use one of {known}, or the path of a folder with `stack.yaml`");
        (stacks::files(name).ok_or_else(|| format!("there is no stack `{name}`")), Some(hint))
    };
    read.map_err(|message| {
        let keys = ["stack", "name"].map(str::to_owned).into();
        let code = Code::UnknownReference;
        Error::invalid(document.findings_with(&[Problem { keys, message, code, hint }]))
    })
}

/// The scripts of the blueprint's own checks, as files of the stack.
fn own_checks(document: &Document, blueprint: &Blueprint, folder: &Path) -> Result<StackFiles, Error> {
    let (mut files, mut problems) = (StackFiles::new(), Vec::new());
    for (name, check) in &blueprint.checks {
        match read_script(folder, &check.run) {
            Ok(text) => {
                files.insert(own_check_file(name), text);
            }
            Err(message) => problems.push(Problem {
                keys: ["checks", name, "run"].map(str::to_owned).into(),
                message,
                code: Code::UnknownReference,
                hint: Some("name a script of the blueprint's folder that begins with `#!`".to_owned()),
            }),
        }
    }
    if problems.is_empty() { Ok(files) } else { Err(Error::invalid(document.findings_with(&problems))) }
}

/// How many bytes a script may have: it is part of what is planned with.
const SCRIPT_LIMIT: u64 = 256 * 1024;

fn read_script(folder: &Path, run: &str) -> Result<String, String> {
    let cannot = |error: std::io::Error| format!("cannot read the script `{run}`: {error}");
    let (root, path) = (folder.canonicalize().map_err(cannot)?, folder.join(run));
    let path = path.canonicalize().map_err(cannot)?;
    if !path.starts_with(&root) {
        return Err(format!("the script `{run}` leads out of the blueprint's folder"));
    }
    let size = path.metadata().map_err(cannot)?;
    if !size.is_file() || size.len() > SCRIPT_LIMIT {
        return Err(format!("`{run}` is no file of at most {} KiB", SCRIPT_LIMIT >> 10));
    }
    let text = std::fs::read_to_string(&path).map_err(cannot)?;
    if text.starts_with("#!") { Ok(text) } else { Err(format!("`{run}` does not begin with `#!`")) }
}

fn gather(root: &Path, folder: &Path, files: &mut StackFiles) -> std::io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            gather(root, &path, files)?;
        } else if let Ok(relative) = path.strip_prefix(root) {
            files.insert(relative.to_string_lossy().into_owned(), std::fs::read_to_string(&path)?);
        }
    }
    Ok(())
}
