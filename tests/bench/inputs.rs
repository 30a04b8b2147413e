//! Measures `validate` with large inputs: the growth of its cost, and the cost of a refusal.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process::{Limits, Usage, measure_exit};

type Outcome<T> = Result<T, Box<dyn Error>>;

const LIMITS: Limits = Limits { seconds: 120, megabytes: 4_000.0 };
const BLUEPRINT: &str = "apiVersion: castrum/v1\nname: bench\nsites: {here: {provider: sim}}\n\
                         groups: {masters: {role: master, schedulable: true}}\n";

/// A kind of input, and a release that reads it from `input.yaml`.
pub struct Input {
    pub name: &'static str,
    release: &'static str,
    /// A large file of this kind, in bytes.
    pub usual_bytes: usize,
    /// The part of the file with this number.
    part: fn(usize) -> String,
}

pub const INPUTS: [Input; 2] = [
    Input {
        name: "values file",
        release: "{chart: ./chart, valuesFiles: [input.yaml]}",
        usual_bytes: 1_000_000,
        part: |number| {
            format!(
                "part{number}:\n  # The image of this part.\n  image: example.org/team/part:{number}\n  enabled: true\n"
            )
        },
    },
    Input {
        name: "manifests",
        release: "{manifests: input.yaml}",
        usual_bytes: 5_000_000,
        part: |number| {
            let properties: Vec<_> = (0..100)
                .map(|field| {
                    format!(
                        "  field{field}:\n    type: string\n    description: {}\n",
                        "Some words. ".repeat(16)
                    )
                })
                .collect();
            format!(
                "---\napiVersion: apiextensions.k8s.io/v1\nkind: CustomResourceDefinition\nmetadata: {{name: n{number}}}\nspec:\n{}",
                properties.concat()
            )
        },
    },
];

impl Input {
    /// Validates a file of at least `bytes`.
    pub fn cost(&self, castrum: &Path, bytes: usize) -> Outcome<Usage> {
        let mut text = String::new();
        let mut number = 0;
        while text.len() < bytes {
            text += &(self.part)(number);
            number += 1;
        }
        self.validate(castrum, &text, 0)
    }

    /// The costlier refusal of two files: one with too many values, and one whose aliases expand too far.
    pub fn cost_of_refusal(&self, castrum: &Path) -> Outcome<Usage> {
        let values = self.validate(castrum, &"- 1\n".repeat(3_000_000), 10)?;
        let aliases = format!("a: &a {}\nb:\n{}", "x".repeat(1_000_000), "- *a\n".repeat(5_000));
        let aliases = self.validate(castrum, &aliases, 10)?;
        Ok(if values.cpu > aliases.cpu { values } else { aliases })
    }

    fn validate(&self, castrum: &Path, text: &str, exit_code: i32) -> Outcome<Usage> {
        let dir = tempfile::tempdir()?;
        fs::create_dir(dir.path().join("chart"))?;
        fs::write(dir.path().join("chart/Chart.yaml"), "{apiVersion: v2, name: web, version: 1.0.0}")?;
        fs::write(
            dir.path().join("cluster.yaml"),
            format!("{BLUEPRINT}software: {{web: {}}}\n", self.release),
        )?;
        fs::write(dir.path().join("input.yaml"), text)?;

        measure_exit(Command::new(castrum).arg("validate").current_dir(dir.path()), LIMITS, exit_code)
    }
}
