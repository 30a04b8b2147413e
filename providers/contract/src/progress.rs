//! Progress reports from long provider calls.

use std::sync::Arc;

use castrum_model::boot_log::BootStage;
use serde::{Deserialize, Serialize};

/// One progress report. Must not contain secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressUpdate {
    /// The stage that the machine has just reached, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<BootStage>,
    /// What the call is doing now, such as `downloading the image: 120 of 330 MiB`.
    pub message: String,
}

/// Sends progress reports to the caller of a provider method.
///
/// The caller wraps the call in [`Progress::scope`]. The provider takes [`Progress::current`] at the start of the
/// method, and may move it to other tasks and threads.
#[derive(Clone, Default)]
pub struct Progress(Option<Arc<dyn Fn(ProgressUpdate) + Send + Sync>>);

tokio::task_local! {
    static CURRENT: Progress;
}

impl Progress {
    /// Runs `call`, and passes its reports to `listener`.
    pub async fn scope<T>(
        listener: impl Fn(ProgressUpdate) + Send + Sync + 'static,
        call: impl Future<Output = T>,
    ) -> T {
        CURRENT.scope(Self(Some(Arc::new(listener))), call).await
    }

    /// The reporter of the running call. Outside a scope, it discards reports.
    pub fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    pub fn send(&self, update: ProgressUpdate) {
        if let Some(listener) = &self.0 {
            listener(update);
        }
    }

    /// Reports the current activity.
    pub fn report(&self, message: &str) {
        self.send(ProgressUpdate { stage: None, message: message.to_owned() });
    }

    /// Reports that the machine has reached `stage`.
    pub fn reached(&self, stage: BootStage, message: &str) {
        self.send(ProgressUpdate { stage: Some(stage), message: message.to_owned() });
    }
}
