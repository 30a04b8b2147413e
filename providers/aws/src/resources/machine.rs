//! Machines: EC2 instances with their root volume, network interface and attachments.

pub(crate) mod attachments;
pub(crate) mod launch;

mod instance_types;
mod power;

use aws_sdk_ec2::primitives::DateTime;
use aws_sdk_ec2::types::{Instance, InstanceStateName, Volume};
use castrum_model::names::{ResourcePath, Timestamp};
use castrum_provider::{
    Change, EnsureRequest, Failure, MachineSpec, ObservedMachine, ObservedResource, PowerState,
};

use crate::failure::{NOT_FOUND, SdkResult, invalid, not_listed, not_ready};
use crate::labels::with_state;
use crate::list::{INSTANCE, OwnedObject, Scope};
use crate::resources::machine::attachments::{AttachmentDigests, AttachmentIds, RelatedListings};
use crate::resources::machine::launch::{instance_type_for, launch};
use crate::resources::volume::gib;
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, require_disposable};
use crate::wait::Backoff;

fn state(instance: &Instance) -> Option<&InstanceStateName> {
    instance.state().and_then(|state| state.name())
}

/// Whether the instance is neither terminated nor shutting down.
pub(crate) fn alive(instance: &Instance) -> bool {
    !matches!(state(instance), Some(InstanceStateName::Terminated | InstanceStateName::ShuttingDown))
}

/// The instances that are not terminated or shutting down: completely created ones first, then oldest.
pub(crate) fn live(instances: &[OwnedObject<Instance>]) -> Vec<&OwnedObject<Instance>> {
    let mut live: Vec<_> = instances.iter().filter(|instance| alive(&instance.inner)).collect();
    live.sort_by_key(|instance| {
        (instance.label.is_pending(), created_at(&instance.inner), instance.id.clone())
    });
    live
}

fn millis(time: &DateTime) -> Option<Timestamp> {
    Some(Timestamp(u64::try_from(time.to_millis().ok()?).ok()?))
}

/// When the instance was created. Uses the attach time of the primary network interface, because a restart
/// resets the launch time.
fn created_at(instance: &Instance) -> Timestamp {
    let interfaces = instance.network_interfaces().iter().filter_map(|interface| interface.attachment());
    let mut first = interfaces.filter(|attachment| attachment.device_index().unwrap_or_default() == 0);
    let attached = first.find_map(|attachment| attachment.attach_time());
    attached.or(instance.launch_time()).and_then(millis).unwrap_or_default()
}

/// Maps the instance state to the contract's power state.
pub(crate) fn power(instance: &Instance) -> PowerState {
    match state(instance) {
        Some(InstanceStateName::Pending | InstanceStateName::Running) => PowerState::On,
        Some(InstanceStateName::Stopping | InstanceStateName::Stopped) => PowerState::Off,
        _ => PowerState::Unknown,
    }
}

fn machine(instance: &Instance) -> ObservedMachine {
    let address = |text: Option<&str>| text.and_then(|text| text.parse().ok());
    ObservedMachine {
        address: address(instance.private_ip_address()),
        public_address: address(instance.public_ip_address()),
        power: power(instance),
        created_at: created_at(instance),
        incarnation: instance.instance_id().unwrap_or_default().to_owned(),
    }
}

pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    instances: &[OwnedObject<Instance>],
    related: RelatedListings<'_>,
) -> Option<ObservedResource> {
    let live_instances = live(instances);
    let (instance, others) = live_instances.split_first()?;
    aws.cache_id(path, INSTANCE, &instance.id);
    let mut status = StatusBuilder::new(aws, instance);
    for other in others {
        status.stateful_duplicate(other);
    }
    status.require(state(&instance.inner) != Some(&InstanceStateName::Pending), "it is being created");
    for drift in attachments::drift(instance, related) {
        status.add_problem(drift);
    }
    Some(ObservedResource { machine: Some(machine(&instance.inner)), ..status.build() })
}

/// Launches the instance or starts a stopped one, waits until it runs, and reconciles its attachments.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &MachineSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let attached_ids = attachments::resolve(aws, request, spec).await?;
    let before = aws.instances(Scope::One(path)).await?;
    let existing = live(&before);
    let created = existing.is_empty();
    let mut changed = false;
    if let Some((instance, others)) = existing.split_first() {
        changed |= update_in_place(aws, request, spec, instance, &attached_ids).await?;
        for other in others {
            // Terminate the duplicate that a concurrent or retried call launched. Fail if it may hold data.
            require_disposable(other)?;
            terminate(aws, vec![other.id.clone()]).await?;
            changed = true;
        }
    } else {
        let terminating = Some(&InstanceStateName::ShuttingDown);
        if let Some(OwnedObject { id, .. }) = before.iter().find(|old| state(&old.inner) == terminating) {
            return Err(not_ready(format!("the previous instance of `{path}` ({id}) is still terminating")));
        }
        launch(aws, request, spec, &attached_ids, &before).await?;
    }
    let instance = wait_running(aws, path, &mut changed).await?;
    changed |= attachments::ensure(aws, &instance, &attached_ids).await?;
    let digests = AttachmentDigests::of(&attached_ids, &instance.inner);
    let tags = with_state(aws.tags(request, INSTANCE), &digests.to_tag());
    changed |= aws.retag(&instance.id, &instance.label, &tags).await?;
    Ok(change_of(created, changed))
}

/// Fails if the subnet or the instance type would have to change. Grows the root volume if needed.
async fn update_in_place(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &MachineSpec,
    instance: &OwnedObject<Instance>,
    attached_ids: &AttachmentIds,
) -> Result<bool, Failure> {
    const REPLACE: &str = "run `castrum node replace` to create a new machine with the same name";
    let path = &request.path;
    if instance.inner.subnet_id() != Some(&attached_ids.subnet) {
        let text = format!("`{path}` is in the subnet {}", instance.inner.subnet_id().unwrap_or("?"));
        return Err(invalid(format!("{text}, and cannot move to {}", attached_ids.subnet)).with_hint(REPLACE));
    }
    if instance.label.spec == Some(request.spec.digest()) {
        return Ok(false);
    }
    let (current, needed) =
        (instance.inner.instance_type().map_or("?", |kind| kind.as_str()), instance_type_for(aws, spec)?);
    if current != needed {
        let text = format!(
            "`{path}` has instance type {current}, but its size needs {needed}, and changing the type requires a stop"
        );
        return Err(invalid(text).with_hint(REPLACE));
    }
    ensure_disk(aws, path, &instance.inner, gib(spec.size.disk_gib)).await
}

async fn ensure_disk(
    aws: &AwsProvider,
    path: &ResourcePath,
    instance: &Instance,
    desired_gib: i32,
) -> Result<bool, Failure> {
    let root = instance.root_device_name();
    let mut roots = instance.block_device_mappings().iter().filter(|mapping| mapping.device_name() == root);
    let Some(id) = roots.find_map(|mapping| mapping.ebs()?.volume_id()) else { return Ok(false) };
    let found = aws.ec2.describe_volumes().volume_ids(id).send().await.classify("DescribeVolumes")?;
    match found.volumes().first().and_then(Volume::size) {
        Some(size) if size < desired_gib => {
            let call = aws.ec2.modify_volume().volume_id(id).size(desired_gib);
            call.send().await.classify("ModifyVolume")?;
            Ok(true)
        }
        // Accept a volume that is larger than declared, because the image may require it.
        Some(_) => Ok(false),
        None => Err(not_listed("root volume", path)),
    }
}

/// Waits up to 10 minutes until the instance runs and has a private address. Starts it if it is stopped.
async fn wait_running(
    aws: &AwsProvider,
    path: &ResourcePath,
    changed: &mut bool,
) -> Result<OwnedObject<Instance>, Failure> {
    let (mut backoff, mut started) = (Backoff::new(), false);
    loop {
        let listed = aws.instances(Scope::One(path)).await?;
        let terminated = || not_ready(format!("`{path}` was terminated during its creation"));
        let instance = live(&listed).first().copied().ok_or_else(terminated)?;
        match state(&instance.inner) {
            Some(InstanceStateName::Running) if instance.inner.private_ip_address().is_some() => {
                return Ok(instance.clone());
            }
            Some(InstanceStateName::Stopped) if !started => {
                start_instance(aws, &instance.id).await?;
                (started, *changed) = (true, true);
            }
            _ => {}
        }
        backoff.wait(|| format!("`{path}` is not running yet")).await?;
    }
}

async fn start_instance(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    Ok(aws.ec2.start_instances().instance_ids(id).send().await.classify("StartInstances").map(drop)?)
}

async fn terminate(aws: &AwsProvider, ids: Vec<String>) -> Result<(), Failure> {
    let call = aws.ec2.terminate_instances().set_instance_ids(Some(ids));
    call.send().await.tolerate("TerminateInstances", NOT_FOUND).map(drop)
}

/// Terminates the instance and waits. Its root disk and interface go too; Elastic IP and data volumes stay.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let mut all = aws.instances(Scope::One(path)).await?;
    let existing = live(&all);
    for instance in &existing {
        if AttachmentDigests::may_have_targets(instance.label.state.as_deref()) {
            attachments::deregister_except(aws, &instance.id, &[]).await?;
        }
    }
    let ids: Vec<String> = existing.iter().map(|instance| instance.id.clone()).collect();
    if !ids.is_empty() {
        terminate(aws, ids).await?;
    }
    let terminated = |old: &OwnedObject<Instance>| state(&old.inner) == Some(&InstanceStateName::Terminated);
    let existed = !all.iter().all(terminated);
    let mut backoff = Backoff::new();
    while !all.iter().all(terminated) {
        backoff.wait(|| format!("`{path}` is still terminating")).await?;
        all = aws.instances(Scope::One(path)).await?;
    }
    aws.cache().terminated.extend(all.into_iter().map(|instance| instance.id));
    Ok(existed)
}

/// The machine's instance, running or stopped. Fails if there is none.
pub(crate) async fn find(aws: &AwsProvider, path: &ResourcePath) -> Result<OwnedObject<Instance>, Failure> {
    let listed = aws.instances(Scope::One(path)).await?;
    let found = live(&listed).first().map(|instance| (*instance).clone());
    found.ok_or_else(|| {
        invalid(format!("machine `{path}` does not exist")).with_hint("apply the blueprint first")
    })
}
