//! Measures the YAML that Helm or Kustomize will read, because they expand its aliases to any size.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use castrum_input::limits::{MANIFESTS, VALUES};
use castrum_input::{YamlBudget, in_file};
use castrum_planner::diff::scalars;

use crate::chart::{Files, documents, parse_document, unpack_subcharts};
use crate::kustomize;

/// The files at the top of a chart that are parsed as they are.
const DATA_FILES: [&str; 7] = [
    "Chart.lock",
    "Chart.yaml",
    "castrum.yaml",
    "requirements.lock",
    "requirements.yaml",
    "values.schema.json",
    "values.yaml",
];

/// Whether `path` has the values or the metadata of a chart, or of a subchart.
pub(crate) fn is_chart_data(path: &str) -> bool {
    let mut parts = path.rsplit('/');
    parts.next().is_some_and(|name| DATA_FILES.contains(&name))
        && (!path.contains('/') || parts.nth(1) == Some("charts"))
}

/// Measures the values, the metadata and the CRDs of a chart and its subcharts. The post-renderer measures the templates' output.
pub(crate) fn check_chart(files: &Files) -> io::Result<()> {
    let is_packed = |path: &str| Path::new(path).extension().is_some_and(|extension| extension == "tgz");
    let packed = files.iter().filter(|(path, _)| is_packed(path));
    let unpacked = unpack_subcharts(packed.map(|(path, content)| (path.clone(), content.clone())).collect())?;

    let mut values = YamlBudget::new(VALUES);
    let mut definitions = YamlBudget::new(MANIFESTS);
    for (path, content) in files.iter().chain(&unpacked) {
        let measured = if is_chart_data(path) {
            VALUES.decode(content).and_then(|text| values.add_unchecked(&text))
        } else if path.split('/').any(|part| part == "crds") {
            measure_documents(content, &mut definitions)
        } else {
            continue;
        };
        measured.map_err(|error| in_file(path, &error))?;
    }
    Ok(())
}

/// Measures the kustomization in `dir`, and the local files and kustomizations that it names, at any depth.
pub(crate) fn check_kustomization(dir: &Path) -> io::Result<()> {
    let mut budget = YamlBudget::new(MANIFESTS);
    let mut seen = BTreeSet::new();
    let mut pending = vec![dir.to_owned()];

    while let Some(path) = pending.pop() {
        let Ok(path) = path.canonicalize() else { continue };
        if !seen.insert(path.clone()) {
            continue;
        }
        if path.is_dir() {
            pending.extend(kustomize::FILE_NAMES.map(|name| path.join(name)));
            continue;
        }

        let named = |error: io::Error| in_file(&path.display().to_string(), &error);
        let content = MANIFESTS.read(&path).map_err(named)?;
        measure_documents(&content, &mut budget).map_err(named)?;

        // Many fields name files, so each text that is a relative path counts.
        if kustomize::is_kustomization_file(&path) {
            let kustomization =
                parse_document(&MANIFESTS.decode(&content).map_err(named)?).unwrap_or_default();
            let names = scalars(&kustomization).into_iter().filter(|name| Path::new(name).is_relative());
            pending.extend(names.map(|name| path.with_file_name(name)));
        }
    }
    Ok(())
}

/// The other program reports a syntax error, and may read a file that is not text, such as one for a Secret.
fn measure_documents(content: &[u8], budget: &mut YamlBudget) -> io::Result<()> {
    MANIFESTS.check(content.len() as u64)?;
    let Ok(text) = MANIFESTS.decode(content) else { return Ok(()) };
    documents(&text).try_for_each(|document| budget.add_unchecked(document))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn expanding_yaml() -> String {
        format!("a: &a {}\nb:\n{}", "x".repeat(100_000), "- *a\n".repeat(1_000))
    }

    #[test]
    fn only_the_files_that_helm_parses_are_measured() {
        for (path, is_measured) in [
            ("values.yaml", true),
            ("Chart.yaml", true),
            ("charts/db/values.yaml", true),
            ("crds/all.yaml", true),
            ("files/values.yaml", false),
        ] {
            let result = check_chart(&Files::from([(path.to_owned(), expanding_yaml().into_bytes())]));
            assert_eq!(result.is_err_and(|error| error.to_string().contains(path)), is_measured, "{path}");
        }
    }

    #[test]
    fn file_in_the_base_of_a_kustomization_is_measured() {
        let dir = tempfile::tempdir().unwrap();
        for (name, resources) in [("overlay", "[../base]"), ("base", "[../overlay, objects.yaml]")] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("kustomization.yaml"), format!("resources: {resources}"))
                .unwrap();
        }
        check_kustomization(&dir.path().join("overlay")).unwrap();

        fs::write(dir.path().join("base/objects.yaml"), expanding_yaml()).unwrap();
        let error = check_kustomization(&dir.path().join("overlay")).unwrap_err().to_string();
        assert!(error.contains("base/objects.yaml") && error.contains("64 MiB"), "{error}");
    }
}
