//! Downloads files over HTTP, or copies them from `file://` URLs.
//!
//! The proxy variables, `SSL_CERT_FILE`, the system's trust store and `~/.netrc` apply. Errors name only the host and
//! the file, because the rest of a URL or a redirect may hold a token.

use std::env;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use reqwest::{Client, StatusCode, Url};
use tokio::sync::OnceCell;

use super::fetch::file_name;
use super::{ArtifactError, Result};

/// How long the server may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The pauses between the attempts at one download.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(3)];

/// Shares connections between downloads. Loads the trust store on first use.
#[derive(Debug, Default)]
pub(crate) struct Downloader {
    client: OnceCell<Client>,
}

/// Why one attempt failed.
enum AttemptError {
    Transient(String),
    Permanent(ArtifactError),
}

impl Downloader {
    /// Writes the content of `url` to `to`. Fails with [`ArtifactError::NotOnServer`] if the file does not exist.
    pub(crate) async fn download(&self, url: &str, to: &Path) -> Result<()> {
        if let Some(path) = url.strip_prefix("file://") {
            return match tokio::fs::copy(path, to).await {
                Err(error) if error.kind() == ErrorKind::NotFound => Err(not_on_server(url)),
                copied => copied.map(drop).map_err(ArtifactError::file("copy", path)),
            };
        }
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            match self.attempt(url, to).await {
                Ok(()) => return Ok(()),
                Err(AttemptError::Permanent(error)) => return Err(error),
                Err(AttemptError::Transient(detail)) => {
                    tokio::time::sleep(delays.next().ok_or_else(|| failed(url, detail))?).await;
                }
            }
        }
    }

    async fn attempt(&self, url: &str, to: &Path) -> Result<(), AttemptError> {
        let _clock = hold_virtual_clock();
        let network_error = |error: reqwest::Error| {
            let error = error.without_url();
            let causes =
                std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
            let detail = causes.last().map(ToString::to_string).unwrap_or_default();
            if error.is_builder() {
                AttemptError::Permanent(failed(url, detail))
            } else {
                AttemptError::Transient(detail)
            }
        };

        let build = || {
            let _ = rustls::crypto::ring::default_provider().install_default();
            let builder = Client::builder().user_agent(concat!("castrum/", env!("CARGO_PKG_VERSION")));
            std::future::ready(builder.connect_timeout(CONNECT_TIMEOUT).read_timeout(IDLE_TIMEOUT).build())
        };
        let mut request = self.client.get_or_try_init(build).await.map_err(network_error)?.get(url);
        if let Some((user, password)) = login(url) {
            request = request.basic_auth(user, Some(password));
        }
        let mut response = request.send().await.map_err(network_error)?;

        let status = response.status();
        let detail = format!("the server answered {status}");
        match status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND | StatusCode::GONE => {
                return Err(AttemptError::Permanent(not_on_server(url)));
            }
            StatusCode::UNAUTHORIZED => {
                let detail = format!("{detail}; put the login for an HTTPS server in `~/.netrc`");
                return Err(AttemptError::Permanent(failed(url, detail)));
            }
            StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT => {
                return Err(AttemptError::Transient(detail));
            }
            _ if status.is_server_error() => return Err(AttemptError::Transient(detail)),
            _ => return Err(AttemptError::Permanent(failed(url, detail))),
        }

        let write_error = |source| AttemptError::Permanent(ArtifactError::file("write", to)(source));
        let mut file = File::create(to).map_err(write_error)?;
        while let Some(chunk) = response.chunk().await.map_err(network_error)? {
            file.write_all(&chunk).map_err(write_error)?;
        }
        Ok(())
    }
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
    ArtifactError::NotOnServer { name: file_name(url).to_owned(), host: host(url) }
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
    let text = std::fs::read_to_string(env::var_os("NETRC").map(PathBuf::from).or_else(default)?).ok()?;
    netrc_login(&text, url.host_str()?)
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

#[cfg(test)]
mod tests {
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

    #[test]
    fn error_shows_only_the_host_and_the_file() {
        let error = not_on_server("https://me:hunter2@a.test/hunter2/b.tar").to_string();
        assert_eq!(error, "`b.tar` was not found on a.test");
    }
}
