//! Downloads files over HTTP, or copies them from `file://` URLs.
//!
//! The proxy variables, `SSL_CERT_FILE`, the system's trust store and `~/.netrc` apply. Errors name only the host and
//! the file, because the rest of a URL or a redirect may hold a token.

use std::env;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use backon::Retryable as _;
use castrum_download::{Client, Error, IDLE_TIMEOUT};
use castrum_input::{Limit, limits};
use reqwest::{StatusCode, Url};

use super::{ArtifactError, Result};

/// The pauses between the attempts at one download.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(3)];

/// Adds logins, retries and `file://` URLs to the HTTP client.
#[derive(Debug, Default)]
pub(crate) struct Downloader(Client);

impl Downloader {
    /// Writes the content of `url` to `to`. Fails with [`ArtifactError::NotOnServer`] if the file does not exist.
    pub(crate) async fn download(&self, url: &str, to: &Path) -> Result<()> {
        self.download_within(url, None, to, limits::DOWNLOAD).await
    }

    /// Like [`Self::download`], with another limit. `own_login` is a user and a password that replace those of `~/.netrc`.
    pub(crate) async fn download_within(
        &self,
        url: &str,
        own_login: Option<(String, String)>,
        to: &Path,
        limit: Limit,
    ) -> Result<()> {
        if let Some(path) = url.strip_prefix("file://") {
            return match copy(Path::new(path), to, limit).await {
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                    Err(not_on_server(url))
                }
                copied => copied.map_err(ArtifactError::file("copy", path)),
            };
        }

        let attempt = || async {
            let _clock = hold_virtual_clock();
            self.0.download(url, own_login.clone().or_else(|| login(url)), to, 0, limit, |_, _| ()).await
        };
        let downloaded = attempt.retry(RETRY_DELAYS.into_iter()).when(Error::is_transient).await;

        downloaded.map_err(|error| match error {
            Error::TooLarge(limit) => {
                ArtifactError::TooLarge { name: file_name(url).to_owned(), host: host(url), limit }
            }
            Error::Write(source) => ArtifactError::file("write", to)(source),
            Error::Status(StatusCode::NOT_FOUND | StatusCode::GONE) => not_on_server(url),
            Error::Status(StatusCode::UNAUTHORIZED) if own_login.is_none() => {
                failed(url, format!("{error}; put the login for an HTTPS server in `~/.netrc`"))
            }
            _ => failed(url, error.to_string()),
        })
    }
}

/// Writes the content of `url` to `to`, outside the cache. `login` is a user and a password.
pub async fn download(url: &str, login: Option<(String, String)>, to: &Path, limit: Limit) -> Result<()> {
    Downloader::default().download_within(url, login, to, limit).await
}

async fn copy(from: &Path, to: &Path, limit: Limit) -> io::Result<()> {
    let metadata = from.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    limit.check(metadata.len())?;
    tokio::fs::copy(from, to).await.map(drop)
}

/// Keeps a simulation's clock from skipping ahead to a timeout, until the result is dropped or [`IDLE_TIMEOUT`] has really
/// passed. Tokio does not advance a paused clock while a blocking task runs.
fn hold_virtual_clock() -> mpsc::Sender<()> {
    let (guard, dropped) = mpsc::channel();
    tokio::task::spawn_blocking(move || dropped.recv_timeout(IDLE_TIMEOUT));
    guard
}

fn failed(url: &str, detail: String) -> ArtifactError {
    ArtifactError::Download { name: file_name(url).to_owned(), host: host(url), detail }
}

fn not_on_server(url: &str) -> ArtifactError {
    let path = url.strip_prefix("file://").map(Path::new);
    let missing = path.and_then(|path| path.ancestors().take_while(|part| !part.exists()).last());
    ArtifactError::NotOnServer {
        name: file_name(url).to_owned(),
        host: host(url),
        missing: missing.map(Path::to_owned),
    }
}

fn host(url: &str) -> String {
    match Url::parse(url) {
        Ok(url) => url.host_str().unwrap_or("this machine").to_owned(),
        Err(_) => "an invalid URL".to_owned(),
    }
}

/// The user and password for an HTTPS `url`, from the file `$NETRC` or `~/.netrc`.
fn login(url: &str) -> Option<(String, String)> {
    let url = Url::parse(url).ok().filter(|url| url.scheme() == "https")?;
    let default = || Some(PathBuf::from(env::var_os("HOME")?).join(".netrc"));
    let path = env::var_os("NETRC").map(PathBuf::from).or_else(default)?;
    netrc_login(&limits::CONFIGURATION.read_text(&path).ok()?, url.host_str()?)
}

/// Finds the entry of `host` in netrc(5) format. The `default` entry is ignored, so that no other host gets a password.
fn netrc_login(text: &str, host: &str) -> Option<(String, String)> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
    let mut entries = words.split(|word| matches!(*word, "machine" | "default"));
    let (pairs, _) = entries.find(|entry| entry.first() == Some(&host))?[1..].as_chunks::<2>();
    let value = |key: &str| pairs.iter().find(|[name, _]| *name == key).map(|[_, value]| (*value).to_owned());
    value("login").zip(value("password"))
}

/// The last path segment of the URL, used as the archive's display name.
pub(crate) fn file_name(url: &str) -> &str {
    url.rsplit('/').next().unwrap_or(url)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn login_is_taken_only_from_the_entry_of_the_host() {
        let text = "machine a.test login a password 1\n# machine c.test\nmachine b.test\n password 2\n login b\n\
                    default login any password 3\n";
        assert_eq!(netrc_login(text, "b.test"), Some(("b".to_owned(), "2".to_owned())));
        assert_eq!(netrc_login(text, "c.test"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn download_does_not_time_out_on_a_virtual_clock() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/file", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.peek(&mut [0]).unwrap();
            std::thread::sleep(Duration::from_millis(100));
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").unwrap();
            stream
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        Downloader::default().download(&url, file.path()).await.unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"ok");
        server.join().unwrap();
    }

    #[tokio::test]
    async fn wrong_directory_of_a_mirror_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file://{}/etcd/v3/SHA256SUMS", dir.path().display());
        let error = Downloader::default().download(&url, &dir.path().join("copy")).await.unwrap_err();

        let cause = format!("the directory `{}` has no `etcd`", dir.path().display());
        assert_eq!(error.to_string(), format!("`SHA256SUMS` was not found on this machine: {cause}"));
        assert!(error.hint().unwrap().contains("`file://`"));
    }

    #[test]
    fn error_shows_only_the_host_and_the_file() {
        let error = not_on_server("https://me:hunter2@a.test/hunter2/b.tar").to_string();
        assert_eq!(error, "`b.tar` was not found on a.test");
    }
}
