//! The error of this crate.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// A request to the Kubernetes API failed.
    Api,
    /// The operation would be unsafe.
    Refused,
    /// A release could not be installed, upgraded or removed.
    Release,
    /// A chart does not render.
    Template,
    /// For example, a chart is invalid or Helm cannot run.
    Other,
}

/// Most causes are text from Helm, the API or a container, so they are lines and not types.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub kind: ErrorKind,
    pub message: String,
    /// Outermost first.
    pub causes: Vec<String>,
    pub hints: Vec<String>,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), causes: Vec::new(), hints: Vec::new() }
    }

    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Other, message)
    }

    pub(crate) fn from_error(error: &dyn std::error::Error) -> Self {
        let causes = std::iter::successors(error.source(), |cause| cause.source());
        Self { causes: causes.map(ToString::to_string).collect(), ..Self::other(error.to_string()) }
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Whether the message or a cause contains `text`. Helm has no error codes.
    pub fn mentions(&self, text: &str) -> bool {
        self.lines().iter().any(|line| line.contains(text))
    }

    /// The message followed by its causes.
    pub fn lines(&self) -> Vec<&str> {
        std::iter::once(&self.message).chain(&self.causes).map(String::as_str).collect()
    }
}
