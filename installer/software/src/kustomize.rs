//! Builds a Kustomize directory with `kubectl kustomize`.

use std::io;
use std::path::Path;

use castrum_artifacts::{Cache, Tool};
use castrum_config::blueprint::StackConfig;
use castrum_config::stack::CondaPackage;
use castrum_state::text::clean;

use crate::chart::Chart;
use crate::{Error, ErrorKind, expansion, helm, manifests, process};

pub(crate) const FILE_NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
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
    expansion::check_kustomization(dir).map_err(|error| cannot_build(Error::other(error.to_string())))?;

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
