//! SSH key pairs. Only the public key is sent to EC2.

use aws_sdk_ec2::primitives::Blob;
use aws_sdk_ec2::types::{KeyPairInfo, ResourceType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, KeySpec, ObservedResource};

use crate::failure::{NOT_FOUND, SdkResult, name_conflict};
use crate::labels::tagged;
use crate::list::{OwnedObject, Scope};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::relist_while;

pub(crate) const KEY: &str = "key";

pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<KeyPairInfo>],
) -> Option<ObservedResource> {
    let key = split_duplicates(parts.to_vec(), |_| false).0?;
    aws.cache_id(path, KEY, key.inner.key_name().unwrap_or_default());
    Some(StatusBuilder::new(aws, &key).build())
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
) -> Result<Change, Failure> {
    let path = &request.path;
    let (mut primary, _) = split_duplicates(aws.keys(Scope::One(path)).await?, |_| false);
    let (created, tags) = (primary.is_none(), aws.tags(request, KEY));
    if let Some(key) = primary.take_if(|key| differs(key, request, spec)) {
        // Delete and import again, because key pairs are immutable. Instances keep the old key.
        delete(aws, &key.id).await?;
    }
    if let Some(key) = &primary {
        return Ok(change_of(false, aws.retag(&key.id, &key.label, &tags).await?));
    }
    let call = aws.ec2.import_key_pair().key_name(aws.name(path));
    let call = call.public_key_material(Blob::new(spec.public_key.clone()));
    let call = call.tag_specifications(tagged(ResourceType::KeyPair, &tags));
    let name_exists = call.send().await.tolerate("ImportKeyPair", &["InvalidKeyPair.Duplicate"])?.is_none();
    if name_exists && relist_while(aws, Vec::is_empty, || aws.keys(Scope::One(path))).await?.is_empty() {
        return Err(name_conflict("key pair", &aws.name(path)));
    }
    Ok(change_of(created, true))
}

async fn delete(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    aws.ec2.delete_key_pair().key_pair_id(id).send().await.tolerate("DeleteKeyPair", NOT_FOUND)?;
    aws.mark_deleted(id);
    Ok(())
}

/// Deletes the key pair. That is safe while instances run, because they only need it at launch.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let all = aws.keys(Scope::One(path)).await?;
    for key in &all {
        delete(aws, &key.id).await?;
    }
    Ok(!all.is_empty())
}
