//! Builds a Kustomize directory with `kubectl kustomize`.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use castrum_artifacts::{Cache, Tool};
use castrum_config::blueprint::StackConfig;
use castrum_config::stack::CondaPackage;
use castrum_input::limits::MANIFESTS;
use castrum_input::{YamlBudget, in_file};
use castrum_planner::diff::scalars;
use castrum_state::text::clean;

use crate::chart::{Chart, parse_document};
use crate::expansion::measure_documents;
use crate::{Error, ErrorKind, helm, manifests, process};

const FILE_NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
/// It does not follow the cluster's version, so that an upgrade of Kubernetes changes no release.
const KUBECTL_VERSION: &str = "1.34.3";

/// The build of kubectl that Castrum runs on x86-64 Linux.
pub fn package() -> CondaPackage {
    let sha256 =
        "1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e".parse().expect("a digest");
    CondaPackage { file: format!("kubernetes-client-{KUBECTL_VERSION}-h6950dcc_0.conda"), sha256 }
}

pub(crate) fn is_kustomization_file(path: &Path) -> bool {
    FILE_NAMES.iter().any(|name| path.ends_with(name))
}

/// The directory to build, if `path` is a kustomization file or has one.
pub(crate) fn directory(path: &Path) -> Option<&Path> {
    let dir = if is_kustomization_file(path) && path.is_file() { path.parent()? } else { path };
    FILE_NAMES.iter().any(|name| dir.join(name).is_file()).then_some(dir)
}

/// Returns a chart that installs the built objects. Downloads kubectl on first use.
pub(crate) async fn build(dir: &Path, cache: &Cache, stack: &StackConfig) -> Result<Chart, Error> {
    let cannot_build = |error: Error| Error {
        kind: ErrorKind::Template,
        message: format!("cannot build the kustomization in `{}`", dir.display()),
        causes: vec![error.message],
        hints: error.hints,
    };
    measure(dir).map_err(|error| cannot_build(Error::other(error.to_string())))?;

    let program = helm::install(Tool::Kubectl, KUBECTL_VERSION, &package(), cache, stack).await?;
    let mut command = helm::command(&program).into_std();
    command.arg("kustomize").arg(dir);
    let output = tokio::task::spawn_blocking(move || process::manifests_from(command)).await;

    let built = match output.unwrap_or_else(|error| Err(error.into())) {
        Ok(output) if output.status.success() => {
            manifests::from_kustomize(&String::from_utf8_lossy(&output.stdout))
        }
        Ok(output) => Err(failure(&String::from_utf8_lossy(&output.stderr))),
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Err(Error::other(error.to_string())),
        Err(error) => return Err(Error::other(format!("cannot run kubectl: {error}"))),
    };
    built.map_err(cannot_build)
}

/// Measures the kustomization in `dir`, and the local files and kustomizations that it names, at any depth.
fn measure(dir: &Path) -> io::Result<()> {
    let mut budget = YamlBudget::new(MANIFESTS);
    let mut seen = BTreeSet::new();
    let mut pending = vec![dir.to_owned()];

    while let Some(path) = pending.pop() {
        let Ok(path) = path.canonicalize() else { continue };
        if !seen.insert(path.clone()) {
            continue;
        }
        if path.is_dir() {
            pending.extend(FILE_NAMES.map(|name| path.join(name)));
            continue;
        }

        let named = |error: io::Error| in_file(&path.display().to_string(), &error);
        let content = MANIFESTS.read(&path).map_err(named)?;
        measure_documents(&content, &mut budget).map_err(named)?;

        // Many fields name files, so each text that is a relative path counts.
        if is_kustomization_file(&path) {
            let kustomization =
                parse_document(&MANIFESTS.decode(&content).map_err(named)?).unwrap_or_default();
            let names = scalars(&kustomization).into_iter().filter(|name| Path::new(name).is_relative());
            pending.extend(names.map(|name| path.with_file_name(name)));
        }
    }
    Ok(())
}

fn failure(log: &str) -> Error {
    let cause = log.split_once("error: ").map_or(log, |(_warnings, cause)| cause);
    let hint = if cause.contains("--enable-helm") {
        "`helmCharts` is not supported; give each chart its own entry in `software`"
    } else {
        "correct the files; `kubectl kustomize DIRECTORY` shows the whole error"
    };

    // Kustomize quotes whole objects and lists of literals, which may be secret.
    let unquoted = cause.split(['{', '\n']).next().unwrap_or_default();
    let unquoted = unquoted.split_inclusive("literal sources").next().unwrap_or_default();
    Error::other(clean(unquoted)).hint(hint)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::expansion::expanding_yaml;

    #[test]
    fn file_in_the_base_of_a_kustomization_is_measured() {
        let dir = tempfile::tempdir().unwrap();
        for (name, resources) in [("overlay", "[../base]"), ("base", "[../overlay, objects.yaml]")] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("kustomization.yaml"), format!("resources: {resources}"))
                .unwrap();
        }
        measure(&dir.path().join("overlay")).unwrap();

        fs::write(dir.path().join("base/objects.yaml"), expanding_yaml()).unwrap();
        let error = measure(&dir.path().join("overlay")).unwrap_err().to_string();
        assert!(error.contains("base/objects.yaml") && error.contains("64 MiB"), "{error}");
    }
}
