//! Finds the newest AMI of a release and reads an AMI's root volume.

use aws_sdk_ec2::types::{Image, ImageState};
use castrum_kit::images::vendor_image;
use castrum_model::os::{Architecture, RELEASE};
use castrum_provider::{Failure, MachineSpec};

use crate::cache::RootVolume;
use crate::client::Aws;
use crate::failure::SdkResult;
use crate::list::filter;
use crate::settings::ImageName;

/// The newest AMI that matches the site's `image` setting, or else the newest official one of `release`.
pub(crate) async fn find(aws: &Aws, release: &str, architecture: Architecture) -> Result<String, Failure> {
    let vendor = vendor_image(release, architecture)?;
    let official = || ImageName { owner: vendor.aws_owner.to_owned(), name: vendor.aws_name.to_owned() };
    let ImageName { owner, name } = aws.settings.image.clone().unwrap_or_else(official);
    let processor = match architecture {
        Architecture::Amd64 => "x86_64",
        Architecture::Arm64 => "arm64",
    };
    let call = aws.ec2.describe_images().owners(&owner).filters(filter("name", &name));
    let call = call.filters(filter("state", "available")).filters(filter("architecture", processor));
    let found = call.into_paginator().items().send().try_collect().await.classify("DescribeImages")?;
    newest(&found).ok_or_else(|| {
        Failure::invalid(format!(
            "found no {release} image named `{name}` and owned by {owner} for {architecture}"
        ))
        .with_hint("set `image: {owner: ACCOUNT, name: PATTERN}` for the site")
    })
}

fn newest(images: &[Image]) -> Option<String> {
    let dated = images.iter().filter_map(|image| Some((image.creation_date()?, image.image_id()?)));
    dated.max().map(|(_, id)| id.to_owned())
}

/// The AMI that is pinned for a machine, or else the newest one.
pub(crate) async fn of_machine(aws: &Aws, machine: &MachineSpec) -> Result<String, Failure> {
    match &machine.image {
        Some(id) => Ok(id.clone()),
        None => find(aws, RELEASE, machine.architecture).await,
    }
}

/// The root device name and size of an AMI, cached. Fails if the AMI is not available in the region.
pub(crate) async fn root_volume_of(aws: &Aws, id: &str) -> Result<RootVolume, Failure> {
    if let Some(root) = aws.cache().root_volumes.get(id) {
        return Ok(root.clone());
    }
    let call = aws.ec2.describe_images().image_ids(id);
    let found = call.send().await.tolerate("DescribeImages", &["InvalidAMIID*"])?;
    let images = found.and_then(|found| found.images).unwrap_or_default();
    let available = images.into_iter().find(|image| image.state() == Some(&ImageState::Available));
    let image = available.ok_or_else(|| {
        Failure::invalid(format!("image `{id}` does not exist in the region"))
            .with_hint("run `castrum upgrade --images` to pin the newest image")
    })?;
    let root = root(&image);
    aws.cache().root_volumes.insert(id.to_owned(), root.clone());
    Ok(root)
}

fn root(image: &Image) -> RootVolume {
    let device = image.root_device_name().unwrap_or("/dev/xvda").to_owned();
    let mappings = image.block_device_mappings().iter();
    let mut own = mappings.filter(|mapping| mapping.device_name() == Some(&device));
    let gib = own.find_map(|mapping| mapping.ebs()?.volume_size()).unwrap_or(1);
    RootVolume { device, gib }
}

#[cfg(test)]
mod tests {
    use aws_sdk_ec2::types::{BlockDeviceMapping, EbsBlockDevice};

    use super::*;

    fn image(id: &str, date: &str) -> Image {
        Image::builder().image_id(id).creation_date(date).build()
    }

    #[test]
    fn newest_image_is_selected() {
        let images = [image("ami-2", "2026-03-01T00:00:00.000Z"), image("ami-1", "2026-09-01T00:00:00.000Z")];
        assert_eq!(newest(&images).as_deref(), Some("ami-1"));
        assert_eq!(newest(&[]), None);
    }

    #[test]
    fn root_volume_is_found_by_the_root_device_name() {
        let mapping = |name: &str, size| {
            let ebs = EbsBlockDevice::builder().volume_size(size).build();
            BlockDeviceMapping::builder().device_name(name).ebs(ebs).build()
        };
        let image =
            Image::builder().root_device_name("/dev/xvda").block_device_mappings(mapping("/dev/xvdb", 99));
        let image = image.block_device_mappings(mapping("/dev/xvda", 8)).build();
        assert_eq!(root(&image), RootVolume { device: "/dev/xvda".to_owned(), gib: 8 });
    }
}
