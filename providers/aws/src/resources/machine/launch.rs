//! Launches an instance at most once, using EC2's idempotency ("client") tokens. Only this reads user data.

use aws_sdk_ec2::operation::run_instances::builders::RunInstancesFluentBuilder;
use aws_sdk_ec2::types::{
    BlockDeviceMapping, EbsBlockDevice, HttpTokensState, IamInstanceProfileSpecification, Instance,
    InstanceMarketOptionsRequest, InstanceMetadataEndpointState, InstanceMetadataOptionsRequest,
    InstanceType, MarketType, Placement, ResourceType, VolumeType,
};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use castrum_model::boot::USER_DATA_LIMIT;
use castrum_model::names::Role;
use castrum_model::resource::MachineSettings;
use castrum_provider::{EnsureRequest, Failure, MachineSpec, UserData};

use crate::failure::{SdkResult, TOKEN_MISMATCH, invalid, not_listed, not_ready};
use crate::images::{resolve_image, root_volume_of};
use crate::labels::{pending, tagged};
use crate::list::{INSTANCE, OwnedObject, Scope};
use crate::resources::machine::attachments::AttachmentIds;
use crate::resources::machine::{alive, instance_types, live};
use crate::resources::volume::gib;
use crate::settings::Settings;
use crate::site::{AwsProvider, MAX_TOKEN_ATTEMPTS};
use crate::wait::relist_while;

fn is_spot(settings: &Settings, role: Role) -> bool {
    settings.spot && role != Role::Master
}

/// The site settings that are fixed when an instance of `role` is launched.
pub(crate) fn machine_settings(settings: &Settings, role: Role) -> MachineSettings {
    let values = [
        ("instanceProfile", settings.instance_profile.as_deref()),
        ("instanceType", settings.instance_type.for_role(role)),
        ("spot", is_spot(settings, role).then_some("true")),
    ];
    values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect()
}

/// The instance type for a machine: the site's `instanceType`, or else the cheapest that fits.
pub(crate) fn instance_type_for(aws: &AwsProvider, spec: &MachineSpec) -> Result<String, Failure> {
    if let Some(named) = aws.settings.instance_type.for_role(spec.role) {
        return Ok(named.to_owned());
    }
    let size = &spec.size;
    instance_types::choose(size).map(str::to_owned).ok_or_else(|| {
        let text = format!(
            "no instance type has the {} CPUs and {} MiB of memory that `{}` needs",
            size.cpus, size.memory_mib, spec.node
        );
        invalid(text).with_hint("reduce the machine's size, or set the site's `instanceType`")
    })
}

/// Encodes the user data for EC2. Fails if there is none: the caller then expected the machine to exist, and
/// an instance without user data would never join the cluster.
fn encode_user_data(request: &EnsureRequest) -> Result<String, Failure> {
    let Some(text) = request.user_data.as_ref().map(UserData::expose) else {
        let text =
            format!("`{}` does not exist, and the request has no user data to create it with", request.path);
        return Err(not_ready(text).with_hint("the next refresh detects the missing machine and creates it"));
    };
    if text.len() > USER_DATA_LIMIT {
        let (path, size) = (&request.path, text.len());
        let text =
            format!("the user data of `{path}` has {size} bytes, but EC2 accepts at most {USER_DATA_LIMIT}");
        let hint = "shorten the boot configuration that the blueprint adds to its nodes";
        return Err(invalid(text).with_hint(hint));
    }
    Ok(BASE64_STANDARD.encode(text))
}

/// Builds the `RunInstances` call, without a client token.
async fn build_run_instances(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &MachineSpec,
    attached_ids: &AttachmentIds,
) -> Result<RunInstancesFluentBuilder, Failure> {
    let image = resolve_image(aws, spec.image.as_deref()).await?;
    let root = root_volume_of(aws, &image).await?;
    let disk =
        EbsBlockDevice::builder().volume_type(VolumeType::Gp3).encrypted(true).delete_on_termination(true);
    let disk = disk.volume_size(gib(spec.size.disk_gib).max(root.gib)).build();
    let metadata = InstanceMetadataOptionsRequest::builder().http_tokens(HttpTokensState::Required);
    let metadata =
        metadata.http_put_response_hop_limit(2).http_endpoint(InstanceMetadataEndpointState::Enabled);
    let kind = InstanceType::from(instance_type_for(aws, spec)?.as_str());
    let call = aws.ec2.run_instances().min_count(1).max_count(1).image_id(image).instance_type(kind);
    let call = call.metadata_options(metadata.build());
    let call =
        call.block_device_mappings(BlockDeviceMapping::builder().device_name(root.device).ebs(disk).build());
    let call = call
        .user_data(encode_user_data(request)?)
        .subnet_id(&attached_ids.subnet)
        .set_key_name(attached_ids.key.clone());
    let groups = (!attached_ids.groups.is_empty()).then(|| attached_ids.groups.clone());
    let call = call.set_security_group_ids(groups);
    let placement = attached_ids.placement.as_ref().map(|name| Placement::builder().group_name(name).build());
    let profile = aws.settings.instance_profile.as_ref();
    let profile = profile.map(|name| IamInstanceProfileSpecification::builder().name(name).build());
    let call = call.set_placement(placement).set_iam_instance_profile(profile);
    let spot = is_spot(&aws.settings, spec.role);
    let market = InstanceMarketOptionsRequest::builder().market_type(MarketType::Spot).build();
    let call = call.set_instance_market_options(spot.then_some(market));
    let mut parts = vec![(ResourceType::Volume, "root-disk"), (ResourceType::NetworkInterface, "interface")];
    if spot {
        parts.push((ResourceType::SpotInstancesRequest, "spot-request"));
    }
    let mut tags = vec![pending(ResourceType::Instance, &aws.tags(request, INSTANCE))];
    tags.extend(parts.into_iter().map(|(kind, part)| tagged(kind, &aws.tags(request, part))));
    Ok(call.set_tag_specifications(Some(tags)))
}

/// The attempt number for the next idempotency token: one more than any that a `dead` instance used.
fn next_token_sequence<'a>(prefix: &str, dead: impl Iterator<Item = &'a Instance>) -> u32 {
    let sequences = dead.filter_map(|old| old.client_token()?.strip_prefix(prefix)?.parse::<u32>().ok());
    sequences.max().map_or(0, |last| last + 1)
}

/// Launches the instance. `dead` lists terminated instances of the same resource, whose client tokens cannot
/// be reused.
pub(crate) async fn launch(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &MachineSpec,
    attached_ids: &AttachmentIds,
    dead: &[OwnedObject<Instance>],
) -> Result<(), Failure> {
    let call = build_run_instances(aws, request, spec, attached_ids).await?;
    let prefix = aws.token(request, INSTANCE, 0);
    let prefix = prefix.strip_suffix('0').unwrap_or(&prefix);
    let first = next_token_sequence(prefix, dead.iter().map(|instance| &instance.inner));
    for attempt in first..first + MAX_TOKEN_ATTEMPTS {
        let token = aws.token(request, INSTANCE, attempt);
        if try_token(aws, request, call.clone(), &token).await? {
            return Ok(());
        }
    }
    Err(not_ready(format!("`{}` was recently created and deleted too many times", request.path)))
}

/// Launches with one idempotency token. Returns whether the instance exists now; `false` means that the token
/// belongs to a terminated or long-unlisted instance, so the next token must be tried.
async fn try_token(
    aws: &AwsProvider,
    request: &EnsureRequest,
    call: RunInstancesFluentBuilder,
    token: &str,
) -> Result<bool, Failure> {
    let response = match call.client_token(token).send().await.classify("RunInstances") {
        Err(error) if error.has_code(&["IdempotentInstanceTerminated"]) => return Ok(false),
        // Treat a mismatch as an earlier launch whose response was lost. The parameters differ because each
        // run generates new user data.
        Err(error) if error.has_code(TOKEN_MISMATCH) => None,
        response => response?.instances.unwrap_or_default().into_iter().next(),
    };
    let (path, id) = (&request.path, response.as_ref().and_then(Instance::instance_id));
    if response.as_ref().is_some_and(|instance| !alive(instance)) {
        return Ok(false);
    }
    if let Some(id) = id {
        aws.record_created(path, INSTANCE, id);
    }
    let has_token =
        |old: &OwnedObject<Instance>| Some(&*old.id) == id || old.inner.client_token() == Some(token);
    let is_missing = |all: &Vec<OwnedObject<Instance>>| live(all).is_empty() && !all.iter().any(has_token);
    let listed = relist_while(aws, is_missing, || aws.instances(Scope::One(path))).await?;
    if is_missing(&listed) && !aws.is_token_spent(token) {
        return Err(not_listed("instance", path));
    }
    Ok(!live(&listed).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_token_of_a_terminated_instance_is_not_reused() {
        let dead = |token: &str| Instance::builder().client_token(token).build();
        assert_eq!(next_token_sequence("key-instance-", [].iter()), 0);
        let all = [dead("key-instance-0"), dead("key-instance-2"), dead("other-instance-9"), dead("")];
        assert_eq!(next_token_sequence("key-instance-", all.iter()), 3);
    }

    fn request(user_data: Option<UserData>) -> EnsureRequest {
        let spec =
            castrum_provider::ResourceSpec::Network(castrum_provider::NetworkSpec { nodes: 1, cidr: None });
        let path = "here/machine/agents-1".parse().expect("a path");
        EnsureRequest { path, spec, user_data }
    }

    #[test]
    fn oversized_user_data_is_rejected_without_leaking_it() {
        let long = UserData::new("secret ".repeat(USER_DATA_LIMIT));
        let failure = encode_user_data(&request(Some(long))).expect_err("it is too long");
        assert!(failure.message.contains("bytes") && !failure.message.contains("secret"), "{failure}");
    }

    #[test]
    fn machine_is_not_created_without_user_data() {
        let failure = encode_user_data(&request(None)).expect_err("user data is required");
        assert_eq!(failure.class, castrum_provider::FailureClass::NotReady);
        assert!(failure.message.contains("agents-1"), "{failure}");
        assert!(encode_user_data(&request(Some(UserData::new("#cloud-config".to_owned())))).is_ok());
    }
}
