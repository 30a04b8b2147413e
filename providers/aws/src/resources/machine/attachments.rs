//! The security groups, address, volumes and target groups of an instance. A digest of them in a tag reveals drift.

use std::collections::BTreeSet;

use aws_sdk_ec2::types::Instance;
use castrum_model::names::{Digest, ResourceKind};
use castrum_provider::{EnsureRequest, Failure, MachineSpec};

use crate::failure::{SdkResult, invalid, not_owned, not_ready};
use crate::list::{OwnedObject, Scope};
use crate::resources::address::{self, ADDRESS};
use crate::resources::firewall::GROUP;
use crate::resources::key::KEY;
use crate::resources::load_balancer::list::{Balancers, TARGETS, deregister, list, register, registered};
use crate::resources::placement::PLACEMENT;
use crate::resources::subnet::SUBNET;
use crate::resources::volume::{self, VOLUME};
use crate::site::AwsProvider;
use crate::wait::Backoff;

/// The AWS ids of the resources that a machine is attached to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AttachmentIds {
    pub(crate) subnet: String,
    pub(crate) groups: Vec<String>,
    pub(crate) address: Option<String>,
    pub(crate) key: Option<String>,
    pub(crate) placement: Option<String>,
    pub(crate) volumes: Vec<String>,
    pub(crate) targets: Vec<String>,
}

/// Short digests of the attachments that can change during an instance's lifetime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AttachmentDigests {
    firewalls: String,
    address: String,
    volumes: String,
    targets: String,
}

fn digest_ids<'a>(ids: impl Iterator<Item = &'a str>) -> String {
    let ids: BTreeSet<&str> = ids.collect();
    Digest::of(ids.into_iter().collect::<Vec<_>>().join(" ").as_bytes()).as_str()[..8].to_owned()
}

impl AttachmentDigests {
    /// The digests for an instance that is attached as declared.
    pub(crate) fn of(attached_ids: &AttachmentIds, instance: &Instance) -> Self {
        // If no firewall is declared, expect the current group, which is the VPC's default one.
        let groups = groups_of(instance);
        let desired: BTreeSet<&str> = attached_ids.groups.iter().map(String::as_str).collect();
        Self {
            firewalls: digest_ids(if desired.is_empty() { groups } else { desired }.into_iter()),
            address: digest_ids(attached_ids.address.as_deref().into_iter()),
            volumes: digest_ids(attached_ids.volumes.iter().map(String::as_str)),
            targets: digest_ids(attached_ids.targets.iter().map(String::as_str)),
        }
    }

    /// The value of the state tag.
    pub(crate) fn to_tag(&self) -> String {
        format!("f:{} a:{} v:{} b:{}", self.firewalls, self.address, self.volumes, self.targets)
    }

    /// Whether the instance may be in a target group: its state tag `text` is missing or records some.
    pub(crate) fn may_have_targets(text: Option<&str>) -> bool {
        text.is_none_or(|text| !text.contains(&format!("b:{}", digest_ids(std::iter::empty()))))
    }
}

fn groups_of(instance: &Instance) -> BTreeSet<&str> {
    instance.security_groups().iter().filter_map(|group| group.group_id()).collect()
}

/// The ids of an instance's volumes, except the root volume.
fn volumes_of(instance: &Instance) -> impl Iterator<Item = &str> {
    let root = instance.root_device_name();
    let others = instance.block_device_mappings().iter().filter(move |mapping| mapping.device_name() != root);
    others.filter_map(|mapping| mapping.ebs()?.volume_id())
}

/// Other listings needed for drift detection. A field is `None` if its listing is unavailable.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RelatedListings<'a> {
    /// The Elastic IP addresses, each with its associated instance.
    pub(crate) addresses: Option<&'a [OwnedObject<aws_sdk_ec2::types::Address>]>,
    pub(crate) balancers: Option<&'a Balancers>,
}

/// The differences between the attachments in the state tag and the actual ones.
pub(crate) fn drift(instance: &OwnedObject<Instance>, related: RelatedListings<'_>) -> Vec<&'static str> {
    let Some(text) = instance.label.state.as_deref() else {
        return vec!["its attachments are not complete yet"];
    };
    let differs = |key: &str, actual: String| !text.contains(&format!("{key}:{actual}"));
    let mut found = Vec::new();
    if differs("f", digest_ids(groups_of(&instance.inner).into_iter())) {
        found.push("its firewalls differ from the declared ones");
    }
    if differs("v", digest_ids(volumes_of(&instance.inner))) {
        found.push("its volumes differ from the declared ones");
    }
    if let Some(addresses) = related.addresses {
        let here = addresses.iter().filter(|address| address.inner.instance_id() == Some(&instance.id));
        if differs("a", digest_ids(here.map(|address| address.id.as_str()))) {
            found.push("its public address differs from the declared one");
        }
    }
    if let Some(balancers) = related.balancers {
        let here = balancers.targets.iter().filter(|targets| targets.inner.machines.contains(&instance.id));
        if differs("b", digest_ids(here.map(|targets| targets.id.as_str()))) {
            found.push("its load balancers differ from the declared ones");
        }
    }
    found
}

/// Resolves the names of a machine's attachments to AWS ids.
pub(crate) async fn resolve(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &MachineSpec,
) -> Result<AttachmentIds, Failure> {
    let attached = &spec.attached;
    let Some(subnet) = &attached.subnet else {
        let text = format!("`{}` has no subnet, but every EC2 instance needs one", request.path);
        return Err(invalid(text).with_hint("upgrade Castrum to a version that requests subnets"));
    };
    let one = async |kind, part, name: Option<&String>| match name {
        Some(name) => aws.resolve(&aws.path(kind, name), part).await.map(Some),
        None => Ok(None),
    };
    let targets = aws.resolve_all(ResourceKind::LoadBalancer, TARGETS, &attached.balancers).await?;
    Ok(AttachmentIds {
        subnet: aws.resolve(&aws.path(ResourceKind::Subnet, subnet), SUBNET).await?,
        groups: aws.resolve_all(ResourceKind::Firewall, GROUP, &attached.firewalls).await?,
        address: one(ResourceKind::Address, ADDRESS, attached.address.as_ref()).await?,
        key: one(ResourceKind::Key, KEY, attached.key.as_ref()).await?,
        placement: one(ResourceKind::Placement, PLACEMENT, attached.placement.as_ref()).await?,
        volumes: aws.resolve_all(ResourceKind::Volume, VOLUME, &attached.volumes).await?,
        targets: targets.iter().flat_map(|all| all.split_whitespace()).map(str::to_owned).collect(),
    })
}

/// Reconciles the attachments of a running instance. Returns whether anything changed.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    instance: &OwnedObject<Instance>,
    attached_ids: &AttachmentIds,
) -> Result<bool, Failure> {
    let desired: BTreeSet<&str> = attached_ids.groups.iter().map(String::as_str).collect();
    let mut changed = !desired.is_empty() && desired != groups_of(&instance.inner);
    if changed {
        let groups = Some(attached_ids.groups.clone());
        let call = aws.ec2.modify_instance_attribute().instance_id(&instance.id).set_groups(groups);
        call.send().await.classify("ModifyInstanceAttribute")?;
    }
    changed |= ensure_address(aws, instance, attached_ids).await?;
    changed |= ensure_volumes(aws, instance, attached_ids).await?;
    changed |= ensure_targets(aws, instance, attached_ids).await?;
    Ok(changed)
}

async fn ensure_address(
    aws: &AwsProvider,
    instance: &OwnedObject<Instance>,
    attached_ids: &AttachmentIds,
) -> Result<bool, Failure> {
    let all = aws.addresses(Scope::All).await?;
    let mut changed = false;
    for address in &all {
        if address.inner.instance_id() == Some(&instance.id)
            && attached_ids.address.as_ref() != Some(&address.id)
        {
            address::disassociate(aws, &address.inner).await?;
            changed = true;
        }
    }
    let Some(desired) = &attached_ids.address else { return Ok(changed) };
    let existing = all.iter().find(|address| address.id == *desired);
    match existing.map(|address| address.inner.instance_id().filter(|id| !id.is_empty())) {
        Some(Some(holder)) if holder == instance.id => Ok(changed),
        Some(Some(holder)) => {
            Err(not_ready(format!("the address for {} is still associated with {holder}", instance.id)))
        }
        _ => {
            let call = aws.ec2.associate_address().allocation_id(desired).instance_id(&instance.id);
            call.allow_reassociation(false).send().await.classify("AssociateAddress")?;
            Ok(true)
        }
    }
}

/// The device name for the data disk at zero-based index `number`. `None` beyond eleven disks.
pub(crate) fn device(number: usize) -> Option<String> {
    let letter = (b'f'..=b'p').nth(number)?;
    Some(format!("/dev/sd{}", char::from(letter)))
}

async fn ensure_volumes(
    aws: &AwsProvider,
    instance: &OwnedObject<Instance>,
    attached_ids: &AttachmentIds,
) -> Result<bool, Failure> {
    let existing: Vec<&str> = volumes_of(&instance.inner).collect();
    let is_undeclared = |id: &&str| !attached_ids.volumes.iter().any(|desired| desired == id);
    let undeclared: Vec<&str> = existing.iter().copied().filter(is_undeclared).collect();
    let mut changed = !undeclared.is_empty();
    if changed {
        let ours = aws.volumes(Scope::All).await?;
        for id in undeclared {
            if !ours.iter().any(|volume| volume.id == id && volume.label.path.kind == ResourceKind::Volume) {
                let text =
                    format!("volume {id} is attached to {} but does not belong to this cluster", instance.id);
                return Err(not_owned(text).with_hint("detach the volume manually"));
            }
            volume::detach(aws, id, &instance.id).await?;
        }
    }
    for (number, id) in attached_ids.volumes.iter().enumerate() {
        if existing.contains(&id.as_str()) {
            continue;
        }
        let device = device(number).ok_or_else(|| {
            invalid(format!("{} has too many data disks", instance.id))
                .with_hint("declare at most 11 `disks`")
        })?;
        attach_volume(aws, id, &instance.id, &device).await?;
        changed = true;
    }
    Ok(changed)
}

async fn attach_volume(aws: &AwsProvider, id: &str, instance: &str, device: &str) -> Result<(), Failure> {
    let call = aws.ec2.attach_volume().volume_id(id).instance_id(instance).device(device);
    call.send().await.tolerate("AttachVolume", &["VolumeInUse"])?;
    let mut backoff = Backoff::new();
    loop {
        let found = aws.ec2.describe_volumes().volume_ids(id).send().await.classify("DescribeVolumes")?;
        match found.volumes().first().and_then(volume::attached_instance) {
            Some(holder) if holder == instance => return Ok(()),
            Some(holder) => return Err(not_ready(format!("the volume {id} is still attached to {holder}"))),
            None => backoff.wait(|| format!("the volume {id} is being attached")).await?,
        }
    }
}

async fn ensure_targets(
    aws: &AwsProvider,
    instance: &OwnedObject<Instance>,
    attached_ids: &AttachmentIds,
) -> Result<bool, Failure> {
    let mut changed = false;
    for targets in &attached_ids.targets {
        if !registered(aws, targets).await?.contains(&instance.id) {
            register(aws, targets, &instance.id).await?;
            changed = true;
        }
    }
    let recorded = instance.label.state.as_deref();
    let same = recorded
        .is_some_and(|text| text.ends_with(&AttachmentDigests::of(attached_ids, &instance.inner).targets));
    if recorded.is_some() && !same && AttachmentDigests::may_have_targets(recorded) {
        changed |= deregister_except(aws, &instance.id, &attached_ids.targets).await?;
    }
    Ok(changed)
}

/// Deregisters an instance from the cluster's target groups, except `keep`. Returns whether it was in any.
pub(crate) async fn deregister_except(
    aws: &AwsProvider,
    instance: &str,
    keep: &[String],
) -> Result<bool, Failure> {
    let mut changed = false;
    for targets in list(aws, Scope::All).await?.targets {
        if targets.inner.machines.contains(instance) && !keep.contains(&targets.id) {
            deregister(aws, &targets.id, instance).await?;
            changed = true;
        }
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use aws_sdk_ec2::types::GroupIdentifier;
    use castrum_model::names::ClusterId;

    use super::*;
    use crate::labels::{OwnerTags, tags, with_state};

    fn instance(groups: &[&str], state: Option<&AttachmentDigests>) -> OwnedObject<Instance> {
        let (cluster, path) =
            (ClusterId::from_bytes([7; 6]), "here/machine/agents-1".parse().expect("a path"));
        let mut tags = tags(&cluster, &path, &Digest::of(b"spec"), "instance");
        if let Some(state) = state {
            tags = with_state(tags, &state.to_tag());
        }
        let label =
            OwnerTags::read(&cluster, tags.iter().map(|(key, value)| (*key, value.as_str()))).expect("ours");
        let groups = groups.iter().map(|id| GroupIdentifier::builder().group_id(*id).build()).collect();
        let it = Instance::builder().instance_id("i-1").set_security_groups(Some(groups)).build();
        OwnedObject { label, id: "i-1".to_owned(), inner: it }
    }

    fn attachment_ids(groups: &[&str], targets: &[&str]) -> AttachmentIds {
        let texts = |all: &[&str]| all.iter().map(|text| (*text).to_owned()).collect();
        AttachmentIds { groups: texts(groups), targets: texts(targets), ..AttachmentIds::default() }
    }

    #[test]
    fn declared_attachments_show_no_drift() {
        let state =
            AttachmentDigests::of(&attachment_ids(&["sg-2", "sg-1"], &[]), &instance(&[], None).inner);
        assert!(drift(&instance(&["sg-1", "sg-2"], Some(&state)), RelatedListings::default()).is_empty());
        let balancers = Balancers::default();
        let related = RelatedListings { addresses: Some(&[]), balancers: Some(&balancers) };
        assert!(drift(&instance(&["sg-1", "sg-2"], Some(&state)), related).is_empty());
    }

    #[test]
    fn attachments_that_differ_from_the_state_tag_are_drift() {
        let state = AttachmentDigests::of(&attachment_ids(&["sg-1"], &["arn-1"]), &instance(&[], None).inner);
        let other = drift(&instance(&["sg-1", "sg-9"], Some(&state)), RelatedListings::default());
        assert_eq!(other, ["its firewalls differ from the declared ones"]);
        let balancers = Balancers::default();
        let related = RelatedListings { addresses: None, balancers: Some(&balancers) };
        let lost = drift(&instance(&["sg-1"], Some(&state)), related);
        assert_eq!(lost, ["its load balancers differ from the declared ones"]);
        assert_eq!(drift(&instance(&["sg-1"], None), related), ["its attachments are not complete yet"]);
    }

    #[test]
    fn state_tag_shows_whether_target_groups_need_checking() {
        let empty = instance(&[], None);
        assert!(!AttachmentDigests::may_have_targets(Some(
            &AttachmentDigests::of(&attachment_ids(&[], &[]), &empty.inner).to_tag()
        )));
        assert!(AttachmentDigests::may_have_targets(Some(
            &AttachmentDigests::of(&attachment_ids(&[], &["arn-1"]), &empty.inner).to_tag()
        )));
        assert!(AttachmentDigests::may_have_targets(None));
    }

    #[test]
    fn at_most_eleven_data_disks_have_device_names() {
        assert_eq!(device(0).as_deref(), Some("/dev/sdf"));
        assert_eq!(device(10).as_deref(), Some("/dev/sdp"));
        assert_eq!(device(11), None);
    }
}
