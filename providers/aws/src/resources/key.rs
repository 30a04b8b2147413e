//! SSH key pairs. Only the public key is sent to EC2.

use aws_sdk_ec2::primitives::Blob;
use aws_sdk_ec2::types::{KeyPairInfo, ResourceType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, KeySpec, ObservedResource, RemoveOutcome};

use crate::failure::{api_error, ignore_not_found, name_conflict};
use crate::labels::tagged;
use crate::list::{OwnedObject, Scope};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, split_duplicates};
use crate::wait::{Backoff, until_ready};

pub(crate) const KEY: &str = "key";

/// Derives the key's status from the listed key pairs.
pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<KeyPairInfo>],
) -> Option<ObservedResource> {
    let (key, _) = split_duplicates(parts.to_vec(), |_| false);
    let key = key?;
    aws.cache_id(path, KEY, key.inner.key_name().unwrap_or_default());
    Some(StatusBuilder::new(aws, &key).build())
}

/// Reads the current state of the resource.
pub(crate) async fn observe(
    aws: &AwsProvider,
    path: &ResourcePath,
) -> Result<Option<ObservedResource>, Failure> {
    Ok(status_of(aws, path, &aws.keys(Scope::One(path)).await?))
}

/// Algorithm and key of a public key line, without its comment.
fn without_comment(line: &str) -> Vec<&str> {
    line.split_whitespace().take(2).collect()
}

/// Whether the key pair differs from the spec. Compares spec digests if EC2 does not return the public key.
fn differs(key: &OwnedObject<KeyPairInfo>, request: &EnsureRequest, spec: &KeySpec) -> bool {
    match key.inner.public_key().filter(|line| !line.is_empty()) {
        Some(line) => without_comment(line) != without_comment(&spec.public_key),
        None => key.label.spec != Some(request.spec.digest()),
    }
}

/// Imports the public key, replacing a key pair that differs.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &KeySpec,
) -> Result<(Change, ObservedResource), Failure> {
    let path = &request.path;
    let (mut primary, _) = split_duplicates(aws.keys(Scope::One(path)).await?, |_| false);
    let mut change = if primary.is_some() { Change::Unchanged } else { Change::Created };
    if let Some(key) = primary.take_if(|key| differs(key, request, spec)) {
        // Key pairs are immutable. Existing instances keep the old key.
        delete(aws, &key.id).await?;
        change = Change::Changed;
    }
    let tags = aws.tags(request, KEY);
    if let Some(key) = &primary {
        if aws.retag(&key.id, &key.label, &tags).await? {
            change = Change::Changed;
        }
    } else {
        let call = aws.ec2.import_key_pair().key_name(aws.name(path));
        let call = call.public_key_material(Blob::new(spec.public_key.clone()));
        match call
            .tag_specifications(tagged(ResourceType::KeyPair, &tags))
            .send()
            .await
            .map_err(api_error("ImportKeyPair"))
        {
            Err(fault) if fault.has_code(&["InvalidKeyPair.Duplicate"]) => {
                let mut backoff = Backoff::new();
                while aws.keys(Scope::One(path)).await?.is_empty() {
                    if !backoff.wait_for_listing(aws).await {
                        return Err(name_conflict("key pair", &aws.name(path)));
                    }
                }
            }
            response => drop(response?),
        }
    }
    Ok((change, until_ready(path, || observe(aws, path)).await?))
}

async fn delete(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    ignore_not_found(
        aws.ec2.delete_key_pair().key_pair_id(id).send().await.map_err(api_error("DeleteKeyPair")).map(drop),
    )?;
    aws.mark_deleted(id);
    Ok(())
}

/// Deletes the key pair. Instances only need it at launch.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
    let all = aws.keys(Scope::One(path)).await?;
    for key in &all {
        delete(aws, &key.id).await?;
    }
    aws.record_removed(path);
    Ok(if all.is_empty() { RemoveOutcome::Absent } else { RemoveOutcome::Removed })
}
