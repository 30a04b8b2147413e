//! The security groups, address, volumes and target groups of an instance. A digest of each in a tag reveals drift.

use std::collections::BTreeSet;

use aws_sdk_ec2::types::{Address, Instance, Volume};
use castrum_kit::failure::require_unused;
use castrum_kit::labels::Labels;
use castrum_kit::status::StatusBuilder;
use castrum_kit::wait::Backoff;
use castrum_model::names::{Digest, ResourceKind, ResourcePath, Role};
use castrum_provider::{Failure, MachineSpec};

use super::{live, root_volume};
use crate::client::Aws;
use crate::failure::SdkResult;
use crate::labels::with_state;
use crate::list::{OwnedObject, Scope};
use crate::resources::address::{self, ADDRESS};
use crate::resources::firewall::Members;
use crate::resources::load_balancer::TARGETS;
use crate::resources::load_balancer::list::{Balancers, Membership, deregister, list, members, register};
use crate::resources::volume::{self, VOLUME};

/// The AWS IDs of the objects that a machine is attached to.
#[derive(Debug)]
pub(super) struct AttachmentIds {
    pub(super) subnet: String,
    pub(super) groups: Vec<String>,
    address: Option<String>,
    volumes: Vec<String>,
    targets: Vec<String>,
}

/// One word of the state tag: the type of attachment and a short digest of the IDs.
fn digest<T: AsRef<str>>(subject: &str, ids: impl IntoIterator<Item = T>) -> String {
    let ids: BTreeSet<_> = ids.into_iter().map(|id| id.as_ref().to_owned()).collect();
    format!("{subject}:{}", Digest::of_json(&ids).short())
}

impl AttachmentIds {
    /// The value of the state tag for an instance that is attached as declared.
    pub(super) fn state(&self) -> String {
        let Self { groups, address, volumes, targets, .. } = self;
        [
            digest("group", groups),
            digest("address", address),
            digest("volumes", volumes),
            digest("targets", targets),
        ]
        .join(" ")
    }
}

fn is_recorded(instance: &OwnedObject<Instance>, digest: &str) -> bool {
    instance.label.state().is_some_and(|state| state.contains(digest))
}

pub(super) fn may_have_targets(instance: &OwnedObject<Instance>) -> bool {
    !is_recorded(instance, &digest("targets", [""; 0]))
}

fn groups_of(instance: &Instance) -> BTreeSet<&str> {
    instance.security_groups().iter().filter_map(|group| group.group_id()).collect()
}

/// The IDs of an instance's volumes of any owner, except the root volume.
fn volumes_of(instance: &Instance) -> Vec<&str> {
    let all = instance.block_device_mappings().iter().filter_map(|mapping| mapping.ebs()?.volume_id());
    all.filter(|id| Some(*id) != root_volume(instance)).collect()
}

/// Other listings needed for drift detection. A field is `None` if its listing is unavailable.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RelatedListings<'a> {
    pub(crate) addresses: Option<&'a [OwnedObject<Address>]>,
    pub(crate) volumes: Option<&'a [OwnedObject<Volume>]>,
    pub(crate) balancers: Option<&'a Balancers>,
}

/// Notes the differences between the attachments in the state tag and the actual ones. Volumes of other owners, such as
/// those of a CSI driver, are ignored.
pub(super) fn check(
    instance: &OwnedObject<Instance>,
    related: RelatedListings<'_>,
    status: &mut StatusBuilder,
) {
    if instance.label.is_pending() {
        return;
    }

    let mut require = |digest: String, problem| status.require(is_recorded(instance, &digest), problem);
    require(digest("group", groups_of(&instance.inner)), "its security groups differ from the declared ones");

    if let Some(addresses) = related.addresses {
        let held = addresses.iter().filter(|address| address.inner.instance_id() == Some(&instance.id));
        require(
            digest("address", held.map(|address| &address.id)),
            "its public address differs from the declared one",
        );
    }

    if let Some(volumes) = related.volumes {
        let own = volumes_of(&instance.inner)
            .into_iter()
            .filter(|id| volumes.iter().any(|volume| volume.id == *id));
        require(digest("volumes", own), "its volumes differ from the declared ones");
    }

    if let Some(balancers) = related.balancers {
        let groups = balancers.targets.iter();
        let joined =
            groups.filter(|group| group.inner.machines.get(&instance.id) == Some(&Membership::Registered));
        require(
            digest("targets", joined.map(|group| &group.id)),
            "its load balancer differs from the declared one",
        );
    }
}

/// Resolves the names of a machine's attachments to AWS IDs.
pub(super) async fn resolve(
    aws: &Aws,
    path: &ResourcePath,
    spec: &MachineSpec,
) -> Result<AttachmentIds, Failure> {
    let attached = &spec.attached;
    let (Some(zone), Some(firewall)) = (&spec.zone, &attached.firewall) else {
        return Err(Failure::invalid(format!("`{path}` needs a zone and a firewall"))
            .with_hint("set the site's `zones`"));
    };

    let mut ids = AttachmentIds {
        subnet: aws.subnet_id(attached.network.as_deref(), zone, aws.site.options(spec).is_public).await?,
        groups: group_ids(aws, firewall, spec.role).await?,
        address: None,
        volumes: Vec::new(),
        targets: Vec::new(),
    };
    if let Some(name) = &attached.address {
        ids.address = Some(aws.resolve(ResourceKind::Address, name, ADDRESS).await?);
    }
    for name in &attached.volumes {
        ids.volumes.push(aws.resolve(ResourceKind::Volume, name, VOLUME).await?);
    }
    if let Some(name) = &attached.balancer {
        let arns = aws.resolve(ResourceKind::LoadBalancer, name, TARGETS).await?;
        ids.targets = arns.split_whitespace().map(str::to_owned).collect();
    }
    Ok(ids)
}

/// The IDs of the security groups for a machine of `role`.
pub(crate) async fn group_ids(aws: &Aws, firewall: &str, role: Role) -> Result<Vec<String>, Failure> {
    let mut ids = Vec::new();
    for members in [Members::Machines(role), Members::AllMachines] {
        ids.push(aws.resolve(ResourceKind::Firewall, firewall, &members.part()).await?);
    }
    Ok(ids)
}

/// Reconciles the attachments of a running instance. Returns whether anything changed.
pub(super) async fn ensure(
    aws: &Aws,
    instance: &OwnedObject<Instance>,
    attached: &AttachmentIds,
) -> Result<bool, Failure> {
    let groups = attached.groups.iter().map(String::as_str).collect();
    let mut has_changed = ensure_groups(aws, instance, &groups).await?;
    has_changed |= ensure_address(aws, &instance.id, attached.address.as_deref()).await?;
    has_changed |= ensure_volumes(aws, instance, &attached.volumes).await?;
    has_changed |= ensure_targets(aws, instance, &attached.targets).await?;
    Ok(has_changed)
}

async fn ensure_groups(
    aws: &Aws,
    instance: &OwnedObject<Instance>,
    desired: &BTreeSet<&str>,
) -> Result<bool, Failure> {
    if groups_of(&instance.inner) == *desired {
        return Ok(false);
    }
    let call = aws.ec2.modify_instance_attribute().instance_id(&instance.id);
    let call = call.set_groups(Some(desired.iter().map(ToString::to_string).collect()));
    call.send().await.classify("ModifyInstanceAttribute")?;
    Ok(true)
}

/// Adds the site's instances in `vpc` to a new security group, and waits until that has taken effect. Updates their state
/// tags, so that the group does not count as drift.
pub(crate) async fn join_group(aws: &Aws, group: &str, vpc: &str) -> Result<(), Failure> {
    let listed = aws.instances(Scope::All).await?;
    let mut instances = live(&listed);
    instances.retain(|instance| instance.inner.vpc_id() == Some(vpc));

    for instance in &instances {
        let mut groups = groups_of(&instance.inner);
        groups.remove(group);
        let digest_without = digest("group", &groups);
        groups.insert(group);
        ensure_groups(aws, instance, &groups).await?;

        if let Some(state) = instance.label.state().filter(|state| state.contains(&digest_without)) {
            let state = state.replace(&digest_without, &digest("group", &groups));
            aws.add_tags(vec![instance.id.clone()], &with_state(Labels::new(), &state)).await?;
        }
    }

    if !instances.is_empty() {
        tokio::time::sleep(aws.consistency_window()).await;
    }
    Ok(())
}

async fn ensure_address(aws: &Aws, instance: &str, desired: Option<&str>) -> Result<bool, Failure> {
    let all = aws.addresses(Scope::All).await?;
    let mut has_changed = false;
    for address in &all {
        if address::holder(&address.inner) == Some(instance) && desired != Some(&address.id) {
            address::disassociate(aws, &address.inner).await?;
            has_changed = true;
        }
    }
    let Some(desired) = desired else { return Ok(has_changed) };
    let address = all.iter().find(|address| address.id == desired);
    if let Some((path, holder)) =
        address.and_then(|one| Some((&one.label.path, address::holder(&one.inner)?)))
    {
        if holder == instance {
            return Ok(has_changed);
        }
        require_unused(path, aws.foreign_instance(holder).await?)?;
        return Err(Failure::not_ready(format!("`{path}` is still associated with {holder}")));
    }
    let call = aws.ec2.associate_address().allocation_id(desired).instance_id(instance);
    call.allow_reassociation(false).send().await.classify("AssociateAddress")?;
    Ok(true)
}

/// The device name for the data disk at a zero-based index.
pub(crate) fn device(index: usize) -> Result<String, Failure> {
    let letter = (b'f'..=b'p').nth(index).ok_or_else(|| {
        Failure::invalid("a machine has too many data disks").with_hint("declare at most 11 `disks`")
    })?;
    Ok(format!("/dev/sd{}", char::from(letter)))
}

async fn ensure_volumes(
    aws: &Aws,
    instance: &OwnedObject<Instance>,
    desired: &[String],
) -> Result<bool, Failure> {
    let existing = volumes_of(&instance.inner);
    let mut has_changed = false;
    if existing.iter().any(|id| !desired.iter().any(|desired| desired == id)) {
        for own in aws.volumes(Scope::All).await? {
            if existing.contains(&own.id.as_str()) && !desired.contains(&own.id) {
                volume::detach(aws, &own.id, &instance.id).await?;
                has_changed = true;
            }
        }
    }
    for (index, id) in desired.iter().enumerate() {
        if !existing.contains(&id.as_str()) {
            volume::attach(aws, id, &instance.id, &device(index)?).await?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

async fn ensure_targets(
    aws: &Aws,
    instance: &OwnedObject<Instance>,
    desired: &[String],
) -> Result<bool, Failure> {
    let mut has_changed = false;
    for group in desired {
        if members(aws, group).await?.get(&instance.id) != Some(&Membership::Registered) {
            register(aws, group, &instance.id).await?;
            has_changed = true;
        }
    }
    if !instance.label.is_pending() {
        for group in Box::pin(list(aws, Scope::All)).await?.targets {
            if group.inner.machines.get(&instance.id) == Some(&Membership::Registered)
                && !desired.contains(&group.id)
            {
                deregister(aws, &group.id, &instance.id).await?;
                has_changed = true;
            }
        }
    }
    Ok(has_changed)
}

/// Deregisters an instance from the site's target groups, and waits until its connections have drained.
pub(super) async fn drain(aws: &Aws, instance: &str) -> Result<(), Failure> {
    let mut groups = Box::pin(list(aws, Scope::All)).await?.targets;
    groups.retain(|group| group.inner.machines.contains_key(instance));
    for group in &groups {
        if group.inner.machines[instance] == Membership::Registered {
            deregister(aws, &group.id, instance).await?;
        }
    }
    let mut backoff = Backoff::new();
    for group in &groups {
        while members(aws, &group.id).await?.contains_key(instance) {
            backoff.wait(|| format!("the load balancer is still draining the instance {instance}")).await?;
        }
    }
    Ok(())
}
