//! `castrum ui`: a read-only dashboard, served on the loopback interface.
//!
//! ```text
//! browser ──▶ api ─┬─▶ feeds (repeated, shared by all pages) ─┬─▶ worker ──▶ ops ──▶ documents
//!                  ├─▶ catalog ───────────────────────────────┤
//!                  └─▶ apps (also with only a kubeconfig) ────┘
//! ```
//!
//! The pages in `assets/` are plain JavaScript modules, without a build step.

mod access;
mod api;
mod apps;
mod assets;
mod catalog;
mod documents;
mod feeds;
mod worker;

use std::net::Ipv4Addr;

use castrum_engine::ops::UserAccess;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use tokio::net::TcpListener;

use crate::args::{self, Global};
use crate::commands::shared::load;
use crate::exit;
use crate::output::{note_summary, print_document};
use crate::view::json::Document;
use access::Access;
use apps::{Apps, Credentials};
use worker::Worker;

/// Serves the dashboard until a signal ends the process.
pub fn serve(args: &args::Ui, global: &Global) -> Result<u8, Error> {
    worker::server_runtime().with_class(ErrorClass::Other)?.block_on(async {
        let apps = Apps { credentials: credentials(args, global).await?, namespace: args.namespace.clone() };

        let port = args.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
            Error::other(format!("cannot listen on port {port}: {error}"))
                .hint("choose another `--port`, or leave it out to get a free one")
        })?;
        let access = Access::new()?;
        let address = listener.local_addr().with_class(ErrorClass::Other)?;
        // Browsers send no fragment in requests or in `Referer`.
        let url = format!("http://{address}/#token={}", access.token);
        print_document(&Document::Ui { url: &url }, global, |_| format!("{url}\n"));
        note_summary("Open this link in a browser. It works once; restart `castrum ui` for a new one. Press Ctrl-C to stop.\n", global);
        axum::serve(listener, api::router(access, apps)).await.with_class(ErrorClass::Other)?;
        Ok(exit::SUCCESS)
    })
}

/// Fails for a blueprint or a kubeconfig with which no page would work.
async fn credentials(args: &args::Ui, global: &Global) -> Result<Credentials, Error> {
    if let Some(choice) = args.kubeconfig.choice(global) {
        UserAccess::open(&choice).await?.scope(args.namespace.as_deref()).await?;
        return Ok(Credentials::Kubeconfig(choice));
    }

    load(global)?;
    Ok(Credentials::Keyring(Worker::new(&global.file, &global.inputs)))
}
