//! Machines: EC2 instances with their root volume, network interface and attachments.

pub(crate) mod attachments;
pub(crate) mod launch;

use aws_sdk_ec2::types::{Instance, InstanceStateName};
use castrum_kit::PowerAction;
use castrum_kit::status::change_of;
use castrum_kit::wait::Backoff;
use castrum_model::names::{ResourcePath, Timestamp};
use castrum_provider::{
    Change, CloudInstance, EnsureRequest, Failure, MachineSpec, ObservedMachine, ObservedResource, PowerState,
};

use crate::client::Aws;
use crate::create::{note_stateful_duplicate, require_disposable};
use crate::failure::{NOT_FOUND, SdkResult, not_listed};
use crate::labels::{INSTANCE, with_state};
use crate::list::{OwnedObject, Scope};
use crate::resources::machine::attachments::{AttachmentIds, RelatedListings};
use crate::resources::machine::launch::{launch, launch_failure};
use crate::resources::volume;

fn state(instance: &Instance) -> Option<&InstanceStateName> {
    instance.state().and_then(|state| state.name())
}

/// Whether the instance is neither terminated nor shutting down.
fn is_alive(instance: &Instance) -> bool {
    !matches!(state(instance), Some(InstanceStateName::Terminated | InstanceStateName::ShuttingDown))
}

/// The instances that are alive: completely created ones first, then oldest.
fn live(instances: &[OwnedObject<Instance>]) -> Vec<&OwnedObject<Instance>> {
    let mut live: Vec<_> = instances.iter().filter(|instance| is_alive(&instance.inner)).collect();
    live.sort_by_key(|&instance| (instance.label.is_pending(), created_at(&instance.inner), &instance.id));
    live
}

/// When the instance was created. Uses the attach time of the primary network interface, because a restart resets the launch
/// time.
fn created_at(instance: &Instance) -> Timestamp {
    let interfaces = instance.network_interfaces().iter().filter_map(|interface| interface.attachment());
    let mut first = interfaces.filter(|attachment| attachment.device_index().unwrap_or_default() == 0);
    let time = first.find_map(|attachment| attachment.attach_time()).or(instance.launch_time());
    Timestamp(time.and_then(|time| time.to_millis().ok()?.try_into().ok()).unwrap_or_default())
}

fn root_volume(instance: &Instance) -> Option<&str> {
    let mappings = instance.block_device_mappings().iter();
    let mut roots = mappings.filter(|mapping| mapping.device_name() == instance.root_device_name());
    roots.find_map(|mapping| mapping.ebs()?.volume_id())
}

pub(crate) fn status_of(
    aws: &Aws,
    instances: &[OwnedObject<Instance>],
    related: RelatedListings<'_>,
) -> Option<ObservedResource> {
    let live = live(instances);
    let (instance, others) = live.split_first()?;
    let inner = &instance.inner;

    let mut status = aws.status(instance);
    for other in others {
        note_stateful_duplicate(&mut status, other);
    }
    status.require(state(inner) != Some(&InstanceStateName::Pending), "it is being created");
    status.require(state(inner) != Some(&InstanceStateName::Stopping), "it is stopping");
    attachments::check(instance, related, &mut status);

    let address = |text: Option<&str>| text?.parse().ok();
    let zone = inner.placement().and_then(|placement| placement.availability_zone()).unwrap_or_default();
    let machine = ObservedMachine {
        address: address(inner.private_ip_address()),
        public_address: address(inner.public_ip_address()),
        power: match state(inner) {
            Some(InstanceStateName::Pending | InstanceStateName::Running) => PowerState::On,
            Some(InstanceStateName::Stopped) => PowerState::Off,
            _ => PowerState::Unknown,
        },
        created_at: created_at(inner),
        incarnation: instance.id.clone(),
        instance: Some(CloudInstance {
            provider_id: format!("aws:///{zone}/{}", instance.id),
            node_name: None,
            zone: None,
        }),
    };
    Some(ObservedResource { machine: Some(machine), ..status.build() })
}

/// Launches the instance or starts a stopped one, waits until it runs, and reconciles its attachments.
pub(crate) async fn ensure(
    aws: &Aws,
    request: &EnsureRequest,
    spec: &MachineSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let attached = attachments::resolve(aws, path, spec).await?;
    let before = aws.instances(Scope::One(path)).await?;
    let existing = live(&before);

    let mut has_changed = existing.len() > 1;
    let id = if let Some((instance, others)) = existing.split_first() {
        has_changed |= Box::pin(update(aws, request, spec, instance, &attached)).await?;
        has_changed |= state(&instance.inner) != Some(&InstanceStateName::Running);
        for other in others {
            require_disposable(other)?;
            terminate(aws, &other.id).await?;
        }
        instance.id.clone()
    } else {
        if let Some(old) =
            before.iter().find(|old| state(&old.inner) == Some(&InstanceStateName::ShuttingDown))
        {
            return Err(Failure::not_ready(format!(
                "the previous instance of `{path}` ({}) is still terminating",
                old.id
            )));
        }
        Box::pin(launch(aws, request, spec, &attached, &before)).await?
    };

    // AWS refuses attachments to an instance that is not running.
    let instance = Box::pin(set_power(aws, path, &id, PowerAction::Start)).await?;
    has_changed |= Box::pin(attachments::ensure(aws, &instance, &attached)).await?;
    has_changed |=
        aws.retag(&instance, with_state(aws.final_tags(request, INSTANCE), &attached.state())).await?;
    Ok(change_of(existing.is_empty(), has_changed))
}

/// Updates the root volume and the network interface. Returns whether the volume grew.
async fn update(
    aws: &Aws,
    request: &EnsureRequest,
    spec: &MachineSpec,
    instance: &OwnedObject<Instance>,
    attached: &AttachmentIds,
) -> Result<bool, Failure> {
    let path = &request.path;
    let inner = &instance.inner;
    let subnet = inner.subnet_id().unwrap_or_default();
    if subnet != attached.subnet {
        return Err(Failure::invalid(format!(
            "`{path}` is in the subnet {subnet}, and cannot move to {}",
            attached.subnet
        ))
        .with_hint("run `castrum node replace` to create a new machine with the same name"));
    }

    let Some(root) = root_volume(inner) else { return Ok(false) };
    // The tags of the root volume and the interface are not listed, so they follow those of the instance.
    if instance.label.lacks(&aws.site.settings.tags).is_some() {
        let interfaces = inner.network_interfaces().iter();
        let primary =
            interfaces.filter(|interface| interface.private_ip_address() == inner.private_ip_address());
        let mut ids: Vec<_> = primary.filter_map(|one| one.network_interface_id.clone()).collect();
        ids.push(root.to_owned());
        aws.add_tags(ids, &aws.site.settings.tags).await?;
    }

    if instance.label.spec() == Some(request.spec.digest()) {
        return Ok(false);
    }
    let size = volume::read(aws, root)
        .await?
        .and_then(|root| root.size)
        .ok_or_else(|| not_listed("root volume", path))?;
    // A volume may be larger than declared, because the image may require that.
    volume::grow(aws, root, size, spec.size.disk_gib).await
}

/// Starts or stops the instance `id` unless it is in that state already, and waits until it is.
pub(crate) async fn set_power(
    aws: &Aws,
    path: &ResourcePath,
    id: &str,
    action: PowerAction,
) -> Result<OwnedObject<Instance>, Failure> {
    use InstanceStateName::{Running, Stopped, Stopping};

    let mut backoff = Backoff::new();
    let mut is_requested = false;
    loop {
        let is_missing = |all: &Vec<OwnedObject<Instance>>| all.iter().all(|instance| instance.id != id);
        let listed = aws.relist_while(is_missing, || aws.instances(Scope::One(path))).await?;
        let instance = listed
            .into_iter()
            .find(|instance| instance.id == id)
            .ok_or_else(|| not_listed(INSTANCE, path))?;
        if !is_alive(&instance.inner) {
            return Err(launch_failure(&instance)
                .unwrap_or_else(|| Failure::not_ready(format!("`{path}` ({id}) was terminated"))));
        }

        match (action, state(&instance.inner)) {
            (PowerAction::Start, Some(Running))
            | (PowerAction::Stop | PowerAction::ForceStop, Some(Stopped)) => {
                return Ok(instance);
            }
            (PowerAction::Start, Some(Stopped)) if !is_requested => {
                aws.ec2.start_instances().instance_ids(id).send().await.classify("StartInstances")?;
                is_requested = true;
            }
            (PowerAction::Stop, Some(Running)) | (PowerAction::ForceStop, Some(Running | Stopping))
                if !is_requested =>
            {
                let call = aws.ec2.stop_instances().instance_ids(id).force(action == PowerAction::ForceStop);
                call.send().await.classify("StopInstances")?;
                is_requested = true;
            }
            _ => {}
        }

        backoff.wait(|| format!("`{path}` has not reached the requested power state")).await?;
    }
}

async fn terminate(aws: &Aws, id: &str) -> Result<(), Failure> {
    let call = aws.ec2.terminate_instances().instance_ids(id);
    call.send().await.tolerate("TerminateInstances", NOT_FOUND).map(drop)
}

/// Drains and terminates the instance, and waits. Its root disk and interface go too; Elastic IP and data volumes stay.
pub(crate) async fn remove(aws: &Aws, path: &ResourcePath) -> Result<bool, Failure> {
    let mut all = aws.instances(Scope::One(path)).await?;
    for instance in live(&all) {
        if attachments::may_have_targets(instance) {
            Box::pin(attachments::drain(aws, &instance.id)).await?;
        }
        terminate(aws, &instance.id).await?;
    }
    let is_terminated =
        |old: &OwnedObject<Instance>| state(&old.inner) == Some(&InstanceStateName::Terminated);
    let existed = !all.iter().all(is_terminated);
    let mut backoff = Backoff::new();
    while !all.iter().all(is_terminated) {
        backoff.wait(|| format!("`{path}` is still terminating")).await?;
        all = aws.instances(Scope::One(path)).await?;
    }
    aws.cache().terminated.extend(all.into_iter().map(|instance| instance.id));
    Ok(existed)
}
