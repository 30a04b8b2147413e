//! Downloads files over HTTP: packages for the installer, and node images for the providers.
//!
//! The proxy variables, `SSL_CERT_FILE` and the system's trust store apply. The caller decides whether to retry.

pub mod debian_mirror;

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use castrum_input::Limit;
use reqwest::StatusCode;
use reqwest::header::RANGE;
use tokio::sync::OnceCell;

/// How long the server may send nothing.
pub const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a download failed. The message never contains the URL, which may hold a token.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{cause}")]
    Request { cause: String, is_transient: bool },
    #[error("the server answered {0}")]
    Status(StatusCode),
    #[error("it is larger than the limit of {0}")]
    TooLarge(Limit),
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl Error {
    /// Whether another attempt may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Request { is_transient, .. } => *is_transient,
            Self::Status(StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT) => true,
            Self::Status(status) => status.is_server_error(),
            Self::TooLarge(_) | Self::Write(_) => false,
        }
    }
}

impl From<reqwest::Error> for Error {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        let cause = causes.last().map_or_default(ToString::to_string);
        Self::Request { cause, is_transient: !error.is_builder() }
    }
}

/// Shares connections between downloads. Loads the trust store on first use.
#[derive(Debug, Default)]
pub struct Client(OnceCell<reqwest::Client>);

impl Client {
    /// Writes the content of `url` to the file `to`, whose first `offset` bytes are already downloaded.
    ///
    /// `login` is a user and a password. `progress` receives the file's current and, if known, final size in bytes.
    pub async fn download(
        &self,
        url: &str,
        login: Option<(String, String)>,
        to: &Path,
        offset: u64,
        limit: Limit,
        mut progress: impl FnMut(u64, Option<u64>),
    ) -> Result<(), Error> {
        let mut request = self.0.get_or_try_init(|| async { build_client() }).await?.get(url);
        if let Some((user, password)) = login {
            request = request.basic_auth(user, Some(password));
        }
        if offset > 0 {
            request = request.header(RANGE, format!("bytes={offset}-"));
        }

        let mut response = request.send().await?;
        let mut length = match response.status() {
            // A server that does not support ranges sends the whole file.
            StatusCode::OK => 0,
            StatusCode::PARTIAL_CONTENT => offset,
            // The file was already complete.
            StatusCode::RANGE_NOT_SATISFIABLE if offset > 0 => return Ok(()),
            status => return Err(Error::Status(status)),
        };
        let total = response.content_length().map(|rest| length.saturating_add(rest));
        if total.is_some_and(|total| total > limit.bytes) {
            return Err(Error::TooLarge(limit));
        }

        let mut file = OpenOptions::new().create(true).append(true).open(to)?;
        file.set_len(length)?;
        while let Some(chunk) = response.chunk().await? {
            length += chunk.len() as u64;
            if length > limit.bytes {
                file.set_len(0)?;
                return Err(Error::TooLarge(limit));
            }
            file.write_all(&chunk)?;
            progress(length, total);
        }
        Ok(())
    }
}

fn build_client() -> reqwest::Result<reqwest::Client> {
    castrum_common::tls::install_provider();
    let builder = reqwest::Client::builder().user_agent(concat!("castrum/", env!("CARGO_PKG_VERSION")));
    builder.connect_timeout(CONNECT_TIMEOUT).read_timeout(IDLE_TIMEOUT).build()
}
