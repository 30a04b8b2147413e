//! Uploads blobs to a master's artifact store over SSH. The node agent verifies each one while writing it.
//!
//! A backup snapshot is decrypted during the upload, so its plaintext never touches the local disk.

use std::time::Duration;

use castrum_backup::{Error, Store, snapshot};
use castrum_model::boot::AGENT_FILE;
use castrum_model::manifest::Blob;
use castrum_model::names::NodeName;
use castrum_provider::{Failure, FailureClass};
use castrum_state::text::chain;
use castrum_transport::{Limits, Session, Stdin};
use futures_util::TryStreamExt as _;
use tokio::sync::mpsc;

use super::login::classify;
use super::shared::FleetShared;

pub(super) async fn upload_blobs(
    shared: &FleetShared,
    node: &NodeName,
    blobs: &[Blob],
    sent: &(dyn Fn(u64) + Send + Sync),
) -> Result<(), Failure> {
    let endpoint = shared
        .endpoint_of(node)
        .ok_or_else(|| Failure::not_ready(format!("the address of {node} is not known yet")))?;
    let session = shared.session(&endpoint).await?;
    for blob in blobs {
        if let Some(([own, default], name)) = shared.options.snapshots.get(&blob.digest) {
            // The project has the snapshot if the bucket was unreachable when the restore began.
            let store = if own.get(name).await.is_ok() { own } else { default };
            put_snapshot(store, name, &session, blob).await?;
        } else {
            put(&session, blob, bundle(shared, blob).await?).await?;
        }
        sent(blob.size);
    }
    Ok(())
}

async fn put(session: &Session, blob: &Blob, bytes: Stdin) -> Result<(), Failure> {
    let failed = |error| classify(&error, false);
    let command = session.as_root(&format!("{AGENT_FILE} artifact put {}", blob.digest)).map_err(failed)?;
    // The timeout allows for a link as slow as 1 MiB/s.
    let deadline = Duration::from_secs(120 + blob.size / (1 << 20));
    session.check(&command, bytes, &Limits::time_limit(deadline)).await.map(drop).map_err(failed)
}

async fn bundle(shared: &FleetShared, blob: &Blob) -> Result<Stdin, Failure> {
    let path = shared.options.blobs.blob_path(&blob.digest);
    let file = tokio::fs::File::open(&path).await.map_err(|error| {
        let message = format!("cannot read the bundle `{}`: {error}", path.display());
        Failure::invalid(message).with_hint("run `castrum apply` again to rebuild the bundle")
    })?;
    Ok(Stdin::reader(file))
}

async fn put_snapshot(store: &Store, name: &str, session: &Session, blob: &Blob) -> Result<(), Failure> {
    let (sender, chunks) = mpsc::channel(4);
    let download = async move {
        let backup = store.get(name).await?;
        let mut plaintext = snapshot::read(store, &backup);
        while let Some(bytes) = plaintext.try_next().await? {
            if sender.send(bytes).await.is_err() {
                break;
            }
        }
        Ok::<_, Error>(())
    };
    let (downloaded, uploaded) = tokio::join!(download, put(session, blob, Stdin::pieces(chunks)));

    // A damaged backup also makes the upload fail, so report the download's error first.
    if let Err(error) = downloaded {
        let is_permanent = matches!(error, Error::Missing { .. } | Error::Damaged { .. });
        let class = if is_permanent { FailureClass::Invalid } else { FailureClass::Transient };
        return Err(Failure { hint: error.hint(), ..Failure::new(class, chain(&error)) });
    }
    uploaded
}
