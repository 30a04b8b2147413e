//! The part of `validate` that needs downloads.

use castrum_config::document::{Code, Problem};
use castrum_state::text::clean;

use crate::error::{Error, ErrorClass};
use crate::project::context::Context;
use crate::project::software_validation::plaintext_secrets;
use crate::software::Software;

impl Context {
    /// Downloads the remote charts at their pinned versions, and validates the releases against them. If a download
    /// fails, only adds a warning to `findings`.
    pub async fn validate_remote_charts(&mut self) -> Result<(), Error> {
        if self.charts.len() == self.blueprint.software.len() {
            return Ok(());
        }

        let pins = self.record()?.map(|record| record.pins.software).unwrap_or_default();
        match Software::load(self, pins).await {
            Err(error) if error.class == ErrorClass::Other => {
                let message = format!(
                    "the releases of remote charts were not validated: {}",
                    clean(&error.lines().join(": "))
                );
                let hint = error.hints.first().cloned();
                self.warn(Problem { keys: vec!["software".to_owned()], code: Code::Advice, message, hint });
                Ok(())
            }
            Err(error) => Err(error),
            Ok(software) => {
                for (name, chart) in &software.charts {
                    if !self.charts.contains_key(name) {
                        for warning in plaintext_secrets(name, &self.blueprint.software[name], chart) {
                            self.warn(warning);
                        }
                    }
                }
                Ok(())
            }
        }
    }
}
