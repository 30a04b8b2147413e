//! The bucket test for backups.

use bytes::Bytes;
use castrum_model::names::ClusterId;

use super::Storage;
use crate::names::cluster_key;
use crate::{Error, Result, now};

/// Tries each operation that backups need on one small object. A new cluster has no ID yet.
pub async fn probe(storage: &dyn Storage, cluster: Option<&ClusterId>) -> Result<()> {
    let directory = cluster_key(cluster.unwrap_or(&ClusterId::from_bytes([0; 6])), "probes");
    let name = format!("{}-{}", now().0, std::process::id());
    let key = format!("{directory}/{name}");

    storage.write(&key, "first".into()).await.map_err(during("write an object"))?;
    let tested = use_object(storage, &directory, &name).await;
    let removed = storage.remove(&key).await.map_err(during("delete an object"));
    tested.and(removed)?;

    let size = storage.size(&key).await.map_err(during("look up a missing object"))?;
    require(storage, size.is_none(), "it still has an object that was just deleted")
}

async fn use_object(storage: &dyn Storage, directory: &str, name: &str) -> Result<()> {
    let key = format!("{directory}/{name}");

    storage.write(&key, "second".into()).await.map_err(during("replace an object"))?;
    let read = storage.read(&key, None).await.map_err(during("read an object"))?;
    require(storage, read == Some("second".into()), "it does not return an object that was just written")?;

    let content = Bytes::from("multipart");
    storage.write_multipart(&key, content.clone()).await.map_err(during("make a multipart upload"))?;
    let range = storage.read(&key, Some(5..9)).await.map_err(during("read a part of an object"))?;
    require(storage, range == Some(content.slice(5..9)), "it returns the wrong part of an object")?;

    let (directories, objects) = tokio::join!(storage.directories(), storage.list(directory));
    directories.map_err(during("list the bucket"))?;
    let objects = objects.map_err(during("list objects"))?;
    require(storage, objects.contains_key(name), "it does not list an object that was just written")
}

/// Names the failed operation in an error.
fn during(operation: &str) -> impl FnOnce(Error) -> Error {
    move |mut error| {
        if let Error::Storage { cause, .. } = &mut error {
            *cause = format!("cannot {operation}: {cause}");
        }
        error
    }
}

fn require(storage: &dyn Storage, holds: bool, cause: &str) -> Result<()> {
    if holds {
        return Ok(());
    }
    let fix = Some("use a store that shows each change at once, without a cache in front of it");
    Err(Error::Storage { location: storage.location().to_owned(), cause: cause.to_owned(), fix })
}
