//! Measures the YAML that Helm or Kustomize will read, because they expand its aliases to any size.

use std::io;
use std::path::Path;

use castrum_input::limits::{MANIFESTS, VALUES};
use castrum_input::{YamlBudget, in_file};

use crate::chart::{Files, documents, unpack_subcharts};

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

/// The other program reports a syntax error, and may read a file that is not text, such as one for a Secret.
pub(crate) fn measure_documents(content: &[u8], budget: &mut YamlBudget) -> io::Result<()> {
    MANIFESTS.check(content.len() as u64)?;
    let Ok(text) = MANIFESTS.decode(content) else { return Ok(()) };
    match budget.add(&text) {
        // A syntax error ends the count, but a more lenient parser would go on to the next document.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            documents(&text).skip(1).try_for_each(|document| budget.add_unchecked(document))
        }
        result => result,
    }
}

/// About 100 kB that expand to 100 MB.
#[cfg(test)]
pub(crate) fn expanding_yaml() -> String {
    format!("a: &a {}\nb:\n{}", "x".repeat(100_000), "- *a\n".repeat(1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
