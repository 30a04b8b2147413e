//! Launches an instance at most once, using EC2's idempotency ("client") tokens. Only this module reads user data.

use std::time::Instant;

use aws_sdk_ec2::operation::run_instances::builders::RunInstancesFluentBuilder;
use aws_sdk_ec2::types::{
    BlockDeviceMapping, EbsBlockDevice, HttpTokensState, IamInstanceProfileSpecification, Instance,
    InstanceMarketOptionsRequest, InstanceMetadataEndpointState, InstanceMetadataOptionsRequest,
    InstanceNetworkInterfaceSpecification, InstanceType, MarketType, ResourceType, VolumeType,
};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use castrum_model::names::ResourcePath;
use castrum_provider::{EnsureRequest, Failure, MachineSpec};

use super::attachments::AttachmentIds;
use super::{is_alive, live};
use crate::client::Aws;
use crate::create::MAX_TOKEN_ATTEMPTS;
use crate::failure::{SdkResult, TOKEN_MISMATCH, not_listed};
use crate::images;
use crate::labels::{INSTANCE, pending, tagged};
use crate::list::{OwnedObject, Scope};
use crate::resources::volume::gib;

/// Builds the `RunInstances` call, without user data and client token. Only a dry run may lack the IDs of the `subnet` and
/// the security `groups`.
pub(crate) async fn create_call(
    aws: &Aws,
    path: &ResourcePath,
    spec: &MachineSpec,
    subnet: Option<String>,
    groups: Option<Vec<String>>,
) -> Result<RunInstancesFluentBuilder, Failure> {
    let options = aws.site.options(spec);
    let instance_type = aws.site.machine_type(aws, spec).await?;
    let image = images::of_machine(aws, spec).await?;

    let root = images::root_volume_of(aws, &image).await?;
    let disk =
        EbsBlockDevice::builder().volume_type(VolumeType::Gp3).encrypted(true).delete_on_termination(true);
    let disk = disk.volume_size(gib(spec.size.disk_gib).max(root.gib)).build();

    let interface = InstanceNetworkInterfaceSpecification::builder()
        .device_index(0)
        .set_subnet_id(subnet)
        .set_groups(groups)
        .associate_public_ip_address(options.is_public)
        .delete_on_termination(true);

    // With a hop limit of 1, a container behind a bridge gets no session token, and so no instance credentials.
    let metadata = InstanceMetadataOptionsRequest::builder()
        .http_endpoint(InstanceMetadataEndpointState::Enabled)
        .http_tokens(HttpTokensState::Required)
        .http_put_response_hop_limit(1);
    let profile = options.identity.map(|name| IamInstanceProfileSpecification::builder().name(name).build());
    let market =
        options.spot.then(|| InstanceMarketOptionsRequest::builder().market_type(MarketType::Spot).build());

    let mut tags = vec![
        pending(ResourceType::Instance, aws.tags(path, INSTANCE)),
        tagged(ResourceType::Volume, &aws.tags(path, "root-disk")),
        tagged(ResourceType::NetworkInterface, &aws.tags(path, "interface")),
    ];
    tags.extend(
        options.spot.then(|| tagged(ResourceType::SpotInstancesRequest, &aws.tags(path, "spot-request"))),
    );

    Ok(aws
        .ec2
        .run_instances()
        .min_count(1)
        .max_count(1)
        .image_id(image)
        .instance_type(InstanceType::from(instance_type.name.as_str()))
        .block_device_mappings(BlockDeviceMapping::builder().device_name(root.device).ebs(disk).build())
        .network_interfaces(interface.build())
        .metadata_options(metadata.build())
        .set_iam_instance_profile(profile)
        .set_instance_market_options(market)
        .set_tag_specifications(Some(tags)))
}

/// The final failure for an instance that AWS terminated before its creation was complete.
///
/// The codes are listed in <https://docs.aws.amazon.com/AWSEC2/latest/APIReference/API_StateReason.html>.
pub(super) fn launch_failure(instance: &OwnedObject<Instance>) -> Option<Failure> {
    let reason = instance.inner.state_reason();
    let is_deliberate = reason.and_then(|reason| reason.code()) == Some("Client.UserInitiatedShutdown");
    (!is_alive(&instance.inner) && instance.label.is_pending() && !is_deliberate).then(|| {
        let reason = reason.and_then(|reason| reason.message()).unwrap_or("AWS gives no reason");
        Failure::invalid(format!(
            "`{}` ({}) was terminated at launch: {reason}",
            instance.label.path, instance.id
        ))
        .with_hint("check the account's EBS quotas, and that you may use its default KMS key for EBS")
    })
}

/// The attempt number for the next client token: one more than any that a `dead` instance used.
fn next_attempt<'a>(prefix: &str, dead: impl Iterator<Item = &'a Instance>) -> u32 {
    let attempts = dead.filter_map(|old| old.client_token()?.strip_prefix(prefix)?.parse::<u32>().ok());
    attempts.max().map_or(0, |last| last + 1)
}

/// Launches the instance and returns its ID. `dead` lists terminated instances of the same resource, whose client tokens
/// cannot be reused.
pub(super) async fn launch(
    aws: &Aws,
    request: &EnsureRequest,
    spec: &MachineSpec,
    attached: &AttachmentIds,
    dead: &[OwnedObject<Instance>],
) -> Result<String, Failure> {
    let path = &request.path;
    let user_data = BASE64_STANDARD.encode(castrum_kit::user_data(request)?);
    let call = create_call(aws, path, spec, Some(attached.subnet.clone()), Some(attached.groups.clone()));
    let call = Box::pin(call).await?.user_data(user_data);
    let prefix = aws.token_prefix(path, INSTANCE);
    let first = next_attempt(&prefix, dead.iter().map(|instance| &instance.inner));
    for attempt in first..first + MAX_TOKEN_ATTEMPTS {
        if let Some(id) = Box::pin(try_token(aws, path, call.clone(), &format!("{prefix}{attempt}"))).await? {
            return Ok(id);
        }
    }
    Err(Failure::not_ready(format!("`{path}` was recently created and deleted too many times")))
}

/// Launches with one client token. Returns `None` if the token belongs to an earlier instance that is terminated or has
/// long been unlisted, so that the next token must be tried.
async fn try_token(
    aws: &Aws,
    path: &ResourcePath,
    call: RunInstancesFluentBuilder,
    token: &str,
) -> Result<Option<String>, Failure> {
    let launched = match call.client_token(token).send().await.classify("RunInstances") {
        Err(error) if error.has_code(&["IdempotentInstanceTerminated"]) => return Ok(None),
        // Treat a mismatch as an earlier launch whose response was lost. The parameters differ because each run generates
        // new user data.
        Err(error) if error.has_code(TOKEN_MISMATCH) => None,
        response => response?.instances.unwrap_or_default().into_iter().next(),
    };
    if launched.as_ref().is_some_and(|instance| !is_alive(instance)) {
        return Ok(None);
    }

    let has_token = |instance: &OwnedObject<Instance>| instance.inner.client_token() == Some(token);
    let is_missing = |all: &Vec<OwnedObject<Instance>>| live(all).is_empty() && !all.iter().any(has_token);
    let listed = aws.relist_while(is_missing, || aws.instances(Scope::One(path))).await?;
    if is_missing(&listed) {
        // After six consistency windows, assume that the token's instance is gone.
        let since = *aws.cache().unlisted_tokens.entry(token.to_owned()).or_insert_with(Instant::now);
        if since.elapsed() < aws.consistency_window() * 6 {
            return Err(not_listed(INSTANCE, path));
        }
    }

    match listed.iter().filter(|instance| launched.is_some() && has_token(instance)).find_map(launch_failure)
    {
        Some(failure) => Err(failure),
        None => Ok(live(&listed).first().map(|instance| instance.id.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_token_of_a_terminated_instance_is_not_reused() {
        let dead = |token: &str| Instance::builder().client_token(token).build();
        assert_eq!(next_attempt("key-instance-", [].iter()), 0);
        let all = [dead("key-instance-0"), dead("key-instance-2"), dead("other-instance-9"), dead("")];
        assert_eq!(next_attempt("key-instance-", all.iter()), 3);
    }
}
