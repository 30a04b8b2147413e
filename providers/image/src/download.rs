//! Downloads vendor images over HTTP. An interrupted download resumes with a range request.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use castrum_model::resource::ImageSource;
use castrum_provider::{Failure, FailureClass};
use reqwest::StatusCode;
use reqwest::header::RANGE;

use crate::Reporter;
use crate::host::{file_error, sha256_of};

/// How long the server may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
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
    let message = format!(
        "the image `{}` has the SHA-256 digest {actual}, not {}",
        display_name(source),
        source.sha256
    );
    Err(Failure::new(FailureClass::Invalid, message).with_hint(
        "the file is corrupt or was replaced; compare `sha256` with the checksum that the vendor publishes",
    ))
}

async fn append_rest(source: &ImageSource, partial: &Path, report: Reporter<'_>) -> Result<(), Failure> {
    let failure = |class, cause: &str| {
        Failure::new(class, format!("failed to download the image `{}`: {cause}", display_name(source)))
    };
    let network_error = |error: reqwest::Error| {
        let error = error.without_url();
        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        failure(FailureClass::Transient, &causes.last().map(ToString::to_string).unwrap_or_default())
    };
    let write_error = file_error("write", partial);

    let mut file = OpenOptions::new().create(true).append(true).open(partial).map_err(&write_error)?;
    let mut length = file.metadata().map_err(&write_error)?.len();

    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().read_timeout(IDLE_TIMEOUT).build().map_err(network_error)?;
    let request = client.get(&source.location).header(RANGE, format!("bytes={length}-"));
    let mut response = request.send().await.map_err(network_error)?;

    match response.status() {
        StatusCode::PARTIAL_CONTENT => {}
        // The file was already complete.
        StatusCode::RANGE_NOT_SATISFIABLE => return Ok(()),
        // The server does not support ranges, and sends the whole file.
        StatusCode::OK => {
            length = 0;
            file.set_len(0).map_err(&write_error)?;
        }
        status => {
            let is_temporary = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
            let class = if is_temporary { FailureClass::Transient } else { FailureClass::Invalid };
            return Err(
                failure(class, &format!("the server answered {status}")).with_hint("check the image's URL")
            );
        }
    }

    let total =
        response.content_length().map_or_else(String::new, |rest| format!(" of {}", (length + rest) >> 20));
    let mut next_report = Instant::now();
    while let Some(chunk) = response.chunk().await.map_err(network_error)? {
        file.write_all(&chunk).map_err(&write_error)?;
        length += chunk.len() as u64;
        if Instant::now() >= next_report {
            report(&format!("downloading the image: {}{total} MiB", length >> 20));
            next_report = Instant::now() + REPORT_INTERVAL;
        }
    }
    Ok(())
}

/// The file name alone, because the rest of a URL may contain credentials.
fn display_name(source: &ImageSource) -> &str {
    let path = source.location.split(['?', '#']).next().unwrap_or_default();
    path.rsplit(['/', '@']).next().unwrap_or_default()
}
