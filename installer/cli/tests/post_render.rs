//! Runs the real binary as Helm runs its post-renderer.

use std::fs::{self, File};
use std::process::Command;

use castrum_software::{checksums, post_render};

const CHECKSUM: &str = "4a65681cd55a526681ffe4ce7be3ed5538415047073a186eb7cf9505d5037955";

/// The output for a Deployment with `CHECKSUM` and for a claim, in the form in which Helm passes them.
fn post_rendered(key: Option<&str>) -> String {
    let objects = format!(
        "\
kind: Deployment
spec:
  template:
    metadata:
      annotations:
        checksum/config: \"{CHECKSUM}\"
---
kind: PersistentVolumeClaim
metadata:
  annotations:
    postrenderer.helm.sh/postrender-filename: 'shop/templates/claim.yaml'
"
    );
    let input = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&input, objects).expect("written");

    let output = Command::new(env!("CARGO_BIN_EXE_castrum"))
        .arg(post_render::COMMAND)
        .env_clear()
        .envs(key.map(|key| (checksums::KEY_VARIABLE, key)))
        .stdin(File::open(&input).expect("the file"))
        .output()
        .expect("castrum runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn checksum_depends_on_the_key() {
    let keyed = post_rendered(Some("first"));

    assert!(keyed.contains("checksum/config") && !keyed.contains(CHECKSUM), "{keyed}");
    assert_eq!(post_rendered(Some("first")), keyed);
    assert_ne!(post_rendered(Some("second")), keyed);
    assert!(post_rendered(None).contains(CHECKSUM));
}

#[test]
fn claim_is_kept_with_and_without_a_key() {
    for output in [post_rendered(Some("first")), post_rendered(None)] {
        assert!(output.contains("helm.sh/resource-policy: keep"), "{output}");
    }
}
