//! The post-renderer that Helm runs on every release. It marks the objects whose deletion would delete data, so that
//! Helm keeps them when an upgrade or an uninstall removes them from the release.

use crate::chart::{documents, kind_of};

/// The hidden argument with which Helm starts the `castrum` program as its post-renderer.
pub const COMMAND: &str = "post-render";

pub(crate) const KEPT_KINDS: [&str; 3] = ["PersistentVolumeClaim", "Namespace", "CustomResourceDefinition"];
pub(crate) const POLICY: &str = "helm.sh/resource-policy";
/// Helm 4 adds this annotation to every object before it runs a post-renderer.
const FILE_ANNOTATION: &str = "postrenderer.helm.sh/postrender-filename:";

/// Edits the text instead of serializing the objects again, so that nothing else can change.
pub fn keep_data(manifests: &str) -> Result<String, String> {
    let mut output = String::new();
    for document in documents(manifests) {
        output.push_str("---\n");
        let may_need_policy =
            KEPT_KINDS.iter().any(|kind| document.contains(kind)) && !document.contains(POLICY);
        let kind = if may_need_policy { kind_of(document) } else { None };
        let Some(kind) = kind.filter(|kind| KEPT_KINDS.contains(&kind.as_str())) else {
            output.push_str(document);
            continue;
        };

        let at = document
            .find(FILE_ANNOTATION)
            .ok_or_else(|| format!("cannot annotate a {kind} with `{POLICY}`"))?;
        let (before, after) = document.split_at(at);
        let indent = before.rsplit('\n').next().unwrap_or_default();
        let is_block = indent.trim().is_empty()
            && before.trim_end().chars().next_back().is_none_or(|last| !",{".contains(last));
        let separator = if is_block { format!("\n{indent}") } else { ", ".to_owned() };
        output.extend([before, POLICY, ": keep", &separator, after]);
    }

    // Helm treats empty output as a failure.
    Ok(if output.is_empty() { "# The release has no objects.\n".to_owned() } else { output })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::chart::parse_document;

    #[test]
    fn only_objects_that_hold_data_are_kept() {
        let input = format!(
            "kind: PersistentVolumeClaim\nmetadata:\n  annotations:\n    {FILE_ANNOTATION} a\n---\n\
             {{kind: Namespace, metadata: {{annotations: {{{FILE_ANNOTATION} b}}}}}}\n---\n\
             kind: ConfigMap\ndata: {{kind: Namespace}}\nmetadata:\n  annotations:\n    {FILE_ANNOTATION} c\n"
        );
        let output = keep_data(&input).unwrap();
        let is_kept =
            |text| parse_document::<Value>(text).unwrap()["metadata"]["annotations"][POLICY] == "keep";
        assert_eq!(documents(&output).map(is_kept).collect::<Vec<_>>(), [true, true, false]);
    }
}
