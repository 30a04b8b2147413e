//! Asks upstream and Debian's security archive daily for patch releases. The answers only feed an alert, so no signature is
//! verified, and a source that cannot be reached is only logged.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use castrum_kube_api::patches::{
    CONFIG_MAP, InstalledVersions, PatchSources, SOURCES_KEY, WATCHED_UNTIL_KEY,
};
use castrum_kube_api::records::recorded;
use castrum_kube_runtime::api;
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::status::describe;
use debversion::Version;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Client, ResourceExt as _};
use liblzma::read::XzDecoder;
use liblzma::stream::Stream;
use reqwest::StatusCode;
use tokio::sync::watch;
use tracing::warn;

use super::label_value;

const INTERVAL: Duration = Duration::from_hours(24);
const RETRY_INTERVAL: Duration = Duration::from_hours(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// Applies to a response, to the decoder's memory and to the decoded list. Debian's has a few megabytes.
const MAX_BYTES: u64 = 128 << 20;

/// Keeps the metrics in `page` current. Does not affect the exporter's health.
pub async fn export(client: &Client, page: watch::Sender<String>) -> Result<()> {
    let controller = Controller::default();
    let records = controller.watch(api::config_maps(client), "", |map: &ConfigMap| {
        (map.name_any() == CONFIG_MAP).then(|| map.clone())
    });

    let mut checked = PatchSources::default();
    let mut available = BTreeSet::new();
    let mut due = Instant::now();
    loop {
        let record = records.list().unwrap_or_default().pop().unwrap_or_default();
        let sources: PatchSources = recorded(&record, SOURCES_KEY).unwrap_or_default();
        // A patch stays available until the versions change, also while its source is down.
        if sources != checked {
            checked = sources;
            available.clear();
            due = Instant::now();
            page.send_replace(String::new());
        }
        if Instant::now() >= due {
            let is_complete = check(&checked, &mut available).await;
            due = Instant::now() + if is_complete { INTERVAL } else { RETRY_INTERVAL };
        }

        let watched_until: u64 = recorded(&record, WATCHED_UNTIL_KEY).unwrap_or_default();
        let mut text = format!("castrum_patches_watched_until_timestamp_seconds {}\n", watched_until / 1000);
        for name in &available {
            writeln!(text, "castrum_patch_available{{name={}}} 1", label_value(name))?;
        }
        page.send_replace(text);
        controller.wait_for_change(RETRY_INTERVAL).await;
    }
}

/// Adds the projects and the packages that have a newer version to `available`. Returns whether every source has answered.
async fn check(sources: &PatchSources, available: &mut BTreeSet<String>) -> bool {
    let mut errors = Vec::new();
    for (project, urls) in &sources.projects {
        for url in urls {
            match download(url).await {
                Ok(found) => available.extend(found.map(|_| project.clone())),
                Err(error) => {
                    errors.push(error.context(format!("failed to look for a patch release of {project}")));
                }
            }
        }
    }
    for (url, installed) in &sources.package_lists {
        match outdated_packages(url, installed.clone()).await {
            Ok(names) => available.extend(names),
            Err(error) => errors.push(error.context("failed to read Debian's security updates")),
        }
    }

    for error in &errors {
        warn!("{}", describe(error));
    }
    errors.is_empty()
}

/// `None` if the file does not exist. Errors omit the URL, which may hold a token.
async fn download(url: &str) -> Result<Option<Vec<u8>>> {
    let client =
        reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT).build()?;
    let mut response = client.get(url).send().await.map_err(reqwest::Error::without_url)?;
    let status = response.status();
    if matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE) {
        return Ok(None);
    }
    ensure!(status.is_success(), "the server answered {status}");

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)? {
        body.extend_from_slice(&chunk);
        ensure!(body.len() as u64 <= MAX_BYTES, "the file has more than {} MiB", MAX_BYTES >> 20);
    }
    Ok(Some(body))
}

/// Those of the `installed` packages of which the list at `url` has a newer version.
async fn outdated_packages(url: &str, installed: InstalledVersions) -> Result<BTreeSet<String>> {
    let Some(list) = download(url).await? else { anyhow::bail!("the mirror has no such list") };
    let scan = move || -> Result<BTreeSet<String>> {
        let decoder = XzDecoder::new_stream(list.as_slice(), Stream::new_stream_decoder(MAX_BYTES, 0)?);
        let mut outdated = BTreeSet::new();
        let mut package = None;
        for line in BufReader::new(decoder.take(MAX_BYTES)).lines() {
            let line = line?;
            if let Some(name) = line.strip_prefix("Package: ") {
                package = installed.get_key_value(name);
            } else if let Some(offered) = line.strip_prefix("Version: ")
                && let Some((name, versions)) = package
                && versions
                    .iter()
                    .any(|version| version.parse::<Version>().ok() < offered.parse::<Version>().ok())
            {
                outdated.insert(name.clone());
            }
        }
        Ok(outdated)
    };
    tokio::task::spawn_blocking(scan).await?
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;

    use super::*;

    const LIST: &str = "Package: newer\nVersion: 1.2-1+deb12u10\n\nPackage: other\nVersion: 9\n\n\
                        Package: older\nVersion: 1.2-1\n\nPackage: same\nVersion: 1.2-1+deb12u9\n";

    #[tokio::test]
    async fn newer_versions_are_found_although_another_source_fails() {
        castrum_common::tls::install_provider();
        let list = liblzma::encode_all(LIST.as_bytes(), 1).unwrap();
        let mirror = Router::new()
            .route("/etcd/3", get(|| async { "checksums" }))
            .route("/Packages.xz", get(move || async move { list }))
            .route("/login", get(|| async { StatusCode::UNAUTHORIZED }));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, mirror).into_future());

        let mut sources = PatchSources::default();
        for project in ["etcd", "runc"] {
            sources.projects.insert(
                project.to_owned(),
                vec![format!("{base}/{project}/2"), format!("{base}/{project}/3")],
            );
        }
        let installed = ["newer", "older", "same"]
            .map(|name| (name.to_owned(), BTreeSet::from(["1.2-1+deb12u9".to_owned()])));
        sources.package_lists.insert(format!("{base}/Packages.xz"), installed.into());

        for is_complete in [true, false] {
            let mut available = BTreeSet::new();
            assert_eq!(check(&sources, &mut available).await, is_complete);
            assert_eq!(Vec::from_iter(available), ["etcd", "newer"]);
            sources.projects.insert("coredns".to_owned(), vec![format!("{base}/login")]);
        }
    }
}
