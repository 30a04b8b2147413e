//! Copies a Git commit, or the working tree, to a temporary directory.
//!
//! The author of a pull request must not read the machine that previews it. So a copy has neither `.git`, nor `.castrum`, nor
//! ignored files, nor links that lead out of it, and its blueprint may name no other file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Document, Problem, VariableInputs};
use castrum_software::sources::Location;
use castrum_state::store::Project;
use castrum_state::text::clean;
use tempfile::TempDir;

use crate::error::Error;
use crate::files::read_blueprint;
use crate::problems::refuse_problems;
use crate::variables::{composed_document, read_variable_file};

pub(crate) const NOT_IN_CHECKOUT: &str = "it is not a file of the Git repository";
const HINT: &str = "`--base` reads no ignored files, no submodules, and nothing outside the repository";

/// The Git repository that contains a blueprint.
pub struct Repository {
    root: PathBuf,
    /// Relative to `root`.
    blueprint: PathBuf,
}

impl Repository {
    /// Git's own search would also accept a bare repository among the tracked files, and run the programs that it configures.
    pub fn containing(blueprint: &Path) -> Result<Self, Error> {
        let find = || {
            let dir = Project::for_blueprint(blueprint).dir().join(".").canonicalize().ok()?;
            let root = dir.ancestors().find(|dir| dir.join(".git").exists())?;
            let blueprint = dir.strip_prefix(root).ok()?.join(blueprint.file_name()?);
            Some(Self { root: root.to_owned(), blueprint })
        };
        find().ok_or_else(|| {
            Error::usage(format!("`{}` is not in a Git repository", blueprint.display())).hint(
                "`--base` compares the blueprint with a Git revision; without it, `plan` asks the cluster",
            )
        })
    }

    /// The ID of the commit that `revision` names.
    pub fn commit(&self, revision: &str) -> Result<String, Error> {
        let name = format!("{revision}^{{commit}}");
        let id = run(self.git().args(["rev-parse", "--verify", "--end-of-options", &name]));
        let id = id.map_err(|Error { causes, .. }| {
            Error { causes, ..Error::usage(format!("cannot find the Git revision `{revision}`")) }
                .hint("name a branch, a tag or a commit, and fetch it first if the clone is shallow")
        })?;
        Ok(String::from_utf8_lossy(&id).trim().to_owned())
    }

    /// Messages name the files of the copy as `REVISION:PATH`.
    pub fn copy_commit(&self, commit: &str, revision: &str) -> Result<Checkout, Error> {
        let checkout = Checkout::new(&self.blueprint, format!("{revision}:")).map_err(cannot_copy)?;
        // Unlike `git archive`, this ignores `export-ignore`. Unlike `git worktree`, it leaves the repository alone.
        let index = checkout.dir.path().join("index");
        let prefix = format!("--prefix={}/", checkout.root.display());
        run(self.git().env("GIT_INDEX_FILE", &index).args(["read-tree", commit]))?;
        run(self.git().env("GIT_INDEX_FILE", &index).args(["checkout-index", "--all", &prefix]))?;

        checkout.prune(&checkout.root).map_err(cannot_copy)?;
        Ok(checkout)
    }

    /// Includes the changes and the files that are not committed yet.
    pub fn copy_working_tree(&self) -> Result<Checkout, Error> {
        let checkout = Checkout::new(&self.blueprint, String::new()).map_err(cannot_copy)?;
        let options = ["-z", "--cached", "--others", "--exclude-standard", "--deduplicate"];
        let list = run(self.git().arg("ls-files").args(options))?;
        for name in list.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            self.copy_file(Path::new(OsStr::from_bytes(name)), &checkout).map_err(cannot_copy)?;
        }
        checkout.prune(&checkout.root).map_err(cannot_copy)?;

        if !checkout.has_blueprint() {
            let text = format!("cannot use the blueprint `{}`: {NOT_IN_CHECKOUT}", self.blueprint.display());
            return Err(Error::usage(text).hint(HINT));
        }
        Ok(checkout)
    }

    /// Skips a deleted file, a submodule, and a file whose directory has become a link.
    fn copy_file(&self, relative: &Path, checkout: &Checkout) -> io::Result<()> {
        let source = self.root.join(relative);
        let target = checkout.root.join(relative);
        let (Ok(metadata), Some(dir)) = (source.symlink_metadata(), relative.parent()) else { return Ok(()) };
        if self.has_link(dir) {
            return Ok(());
        }

        fs::create_dir_all(checkout.root.join(dir))?;
        if metadata.is_symlink() {
            std::os::unix::fs::symlink(source.read_link()?, target)?;
        } else if metadata.is_file() {
            fs::copy(source, target)?;
        }
        Ok(())
    }

    /// Whether a part of `relative` is a symbolic link.
    fn has_link(&self, relative: &Path) -> bool {
        relative.ancestors().any(|part| self.root.join(part).is_symlink())
    }

    /// The values of variables for `base`. It has its own version of each variable file that `head` has, and gets no
    /// argument for a variable that only `head` uses.
    pub fn base_inputs(
        &self,
        inputs: &VariableInputs,
        base: &Checkout,
        head: &Checkout,
    ) -> Result<VariableInputs, Error> {
        let mut files = Vec::new();
        for (name, content) in &inputs.files {
            match self.relative(name).filter(|relative| head.has(&head.root.join(relative))) {
                Some(relative) if base.has(&base.root.join(&relative)) => {
                    let own_content = read_variable_file(&base.root.join(relative))?;
                    files.push((format!("{}{name}", base.label), own_content));
                }
                Some(_) => {}
                None => files.push((name.clone(), content.clone())),
            }
        }

        let mut inputs = VariableInputs { files, ..inputs.clone() };
        let path = base.blueprint();
        let used = composed_document(&path, &read_blueprint(&path)?, &inputs, Some(base)).variables;
        inputs.arguments.retain(|(name, _)| used.contains_key(name));
        Ok(inputs)
    }

    /// Fails if a link in the repository has led the command to a variable file that `head` lacks.
    pub fn refuse_linked_inputs(&self, inputs: &VariableInputs, head: &Checkout) -> Result<(), Error> {
        for relative in inputs.files.iter().filter_map(|(name, _)| self.relative(name)) {
            if self.has_link(&relative) && !head.has(&head.root.join(&relative)) {
                let text =
                    format!("cannot use the variable file `{}`: {NOT_IN_CHECKOUT}", relative.display());
                return Err(Error::usage(text).hint(HINT));
            }
        }
        Ok(())
    }

    fn relative(&self, path: &str) -> Option<PathBuf> {
        Some(std::path::absolute(path).ok()?.strip_prefix(&self.root).ok()?.to_owned())
    }

    /// A command that runs no hook, because `core.hooksPath` may name tracked files, and that covers the whole tree.
    fn git(&self) -> Command {
        let mut command = Command::new("git");
        for setting in [
            "core.hooksPath=/dev/null",
            "core.fsmonitor=false",
            "core.splitIndex=false",
            "core.sparseCheckout=false",
        ] {
            command.args(["-c", setting]);
        }
        command.current_dir(&self.root).stdin(Stdio::null());
        command
    }
}

fn run(git: &mut Command) -> Result<Vec<u8>, Error> {
    let failed = |cause: &str| Error { causes: vec![clean(cause.trim())], ..Error::other("Git failed") };
    let output = git.output().map_err(|error| failed(&format!("cannot run `git`: {error}")))?;
    if output.status.success() {
        Ok(output.stdout)
    } else {
        Err(failed(&String::from_utf8_lossy(&output.stderr)))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the function is passed to `map_err`")]
fn cannot_copy(error: io::Error) -> Error {
    Error::other(format!("cannot copy the repository to a temporary directory: {error}"))
        .hint("set `TMPDIR` to a directory with room for two copies of its files")
}

/// A temporary copy of a repository's files.
pub struct Checkout {
    dir: TempDir,
    /// A canonical path inside `dir`.
    root: PathBuf,
    /// Relative to `root`.
    blueprint: PathBuf,
    /// Replaces `root` in messages.
    label: String,
}

impl Checkout {
    fn new(blueprint: &Path, label: String) -> io::Result<Self> {
        let dir = TempDir::new()?;
        let root = dir.path().canonicalize()?.join("files");
        fs::create_dir(&root)?;
        Ok(Self { dir, root, blueprint: blueprint.to_owned(), label })
    }

    pub fn blueprint(&self) -> PathBuf {
        self.root.join(&self.blueprint)
    }

    pub fn has_blueprint(&self) -> bool {
        self.has(&self.blueprint())
    }

    /// Whether `path` exists, and leads to a file or directory of the copy.
    pub(crate) fn has(&self, path: &Path) -> bool {
        path.canonicalize().is_ok_and(|path| path.starts_with(&self.root))
    }

    /// Removes committed state and keyrings, and the links that lead out of the copy.
    fn prune(&self, dir: &Path) -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let path = entry.path();
            let is_work_dir = entry.file_name().eq_ignore_ascii_case(".castrum");

            match entry.file_type()? {
                kind if kind.is_dir() && is_work_dir => fs::remove_dir_all(path)?,
                kind if kind.is_dir() => self.prune(&path)?,
                kind if is_work_dir || (kind.is_symlink() && !self.has(&path)) => fs::remove_file(path)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Fails if the blueprint in `dir` names a stack, a chart, manifests or values that are not in the copy. Host files and
    /// scripts must be inside `dir` in any case.
    pub(crate) fn refuse_other_files(
        &self,
        document: &Document,
        blueprint: &Blueprint,
        dir: &Path,
    ) -> Result<(), Error> {
        let mut problems = Vec::new();
        let mut check = |keys: &[&str], written: &str, path: &Path| {
            if !self.has(path) {
                let message = format!("cannot use `{written}`: {NOT_IN_CHECKOUT}");
                problems.push(Problem::new(keys, Code::UnknownReference, message, HINT));
            }
        };

        let stack = &blueprint.stack.name;
        if stack.contains('/') {
            check(&["stack", "name"], stack, &dir.join(stack));
        }
        for (name, release) in &blueprint.software {
            for file in &release.values_files {
                check(&["software", name.as_str(), "valuesFiles"], file, &dir.join(file));
            }
            match Location::of(&release.source, blueprint, dir) {
                Location::Path(path) | Location::Manifests(path) | Location::Kustomization(path) => {
                    check(&["software", name.as_str()], &release.source.to_string(), &path);
                }
                Location::Catalog(_) | Location::Remote { .. } | Location::Download(_) => {}
            }
        }
        refuse_problems(document, &problems)
    }

    /// Replaces the temporary paths in `text` by those in the repository.
    pub fn relabel(&self, text: &str) -> String {
        text.replace(&format!("{}/", self.root.display()), &self.label)
    }

    pub fn relabel_error(&self, mut error: Error) -> Error {
        let mut texts: Vec<_> = error.causes.iter_mut().chain(&mut error.hints).collect();
        texts.push(&mut error.message);
        if let Some(findings) = error.findings.as_deref_mut() {
            texts.push(&mut findings.file);
            texts.extend(
                findings.list.iter_mut().flat_map(|found| found.file.iter_mut().chain([&mut found.message])),
            );
        }

        for text in texts {
            *text = self.relabel(text);
        }
        error
    }
}
