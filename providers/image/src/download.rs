//! Downloads vendor images over HTTP. An interrupted download resumes with a range request.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use castrum_download::{Client, Error};
use castrum_input::limits::IMAGE;
use castrum_model::resource::ImageSource;
use castrum_provider::{Failure, FailureClass};

use crate::Reporter;
use crate::host::{file_error, sha256_of};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Completes the file `partial` and verifies it. A file with the wrong digest is deleted.
pub(crate) fn download(source: &ImageSource, partial: &Path, report: Reporter<'_>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(file_error("download to", partial))?.block_on(append_rest(source, partial, report))?;
    verify(partial, source).inspect_err(|_| drop(fs::remove_file(partial)))
}

/// Fails unless the file has the digest that `source` declares.
pub(crate) fn verify(path: &Path, source: &ImageSource) -> Result<(), Failure> {
    let actual = sha256_of(path)?;
    if actual == source.sha256 {
        return Ok(());
    }
    let name = display_name(source);
    let message = format!("the image `{name}` has the SHA-256 digest {actual}, not {}", source.sha256);
    Err(Failure::invalid(message).with_hint(
        "the file is corrupt or was replaced; compare `sha256` with the checksum that the vendor publishes",
    ))
}

async fn append_rest(source: &ImageSource, partial: &Path, report: Reporter<'_>) -> Result<(), Failure> {
    let mut next_report = Instant::now();
    let progress = |length: u64, total: Option<u64>| {
        if Instant::now() >= next_report {
            let total = total.map_or_default(|total| format!(" of {}", total >> 20));
            report(&format!("downloading the image: {}{total} MiB", length >> 20));
            next_report = Instant::now() + REPORT_INTERVAL;
        }
    };

    let offset = fs::metadata(partial).map_or(0, |file| file.len());
    Client::default().download(&source.location, None, partial, offset, IMAGE, progress).await.map_err(
        |error| {
            let class = if error.is_transient() { FailureClass::Transient } else { FailureClass::Invalid };
            let message = format!("failed to download the image `{}`: {error}", display_name(source));
            match error {
                Error::Write(error) => file_error("write", partial)(error),
                Error::Status(_) | Error::TooLarge(_) => {
                    Failure::new(class, message).with_hint("check the image's URL")
                }
                Error::Request { .. } => Failure::new(class, message),
            }
        },
    )
}

/// The file name alone, because the rest of a URL may contain credentials.
fn display_name(source: &ImageSource) -> &str {
    let path = source.location.split(['?', '#']).next().unwrap_or_default();
    path.rsplit(['/', '@']).next().unwrap_or_default()
}
