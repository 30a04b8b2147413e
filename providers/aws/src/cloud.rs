//! The AWS account and region: identity, zones and instance types.

use std::collections::BTreeSet;
use std::sync::Mutex;

use async_trait::async_trait;
use aws_config::Region;
use aws_sdk_ec2::types::{ArchitectureType, InstanceTypeInfo, LocationType};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use castrum_kit::cidr;
use castrum_kit::preflight::Demand;
use castrum_kit::quotas::PublishedQuota;
use castrum_kit::settings::CloudSettings;
use castrum_kit::sizes::MachineType;
use castrum_kit::{Cloud, PowerAction, Site};
use castrum_model::network::Ipv4Net;
use castrum_model::os::Architecture;
use castrum_model::settings::SettingProblem;
use castrum_provider::{Capabilities, Failure, ObservedResource, StorageCredentials};
use tokio::sync::OnceCell;

use crate::client::Aws;
use crate::failure::SdkResult;
use crate::list::filter;
use crate::resources::machine;
use crate::settings::{AwsSettings, Gateways};
use crate::{images, preflight, quotas, session, validation};

/// The instance families from which a machine's size selects a type. The first one with a type of that size wins.
const FAMILIES: [&str; 18] = [
    "t3", "c7i", "m7i-flex", "m7i", "r7i", "c6i", "m6i", "r6i", "c5", "m5", "r5", "t4g", "c7g", "m7g", "r7g",
    "c6g", "m6g", "r6g",
];

impl Aws {
    async fn list_instance_types(&self) -> Result<Vec<MachineType>, Failure> {
        let pages = self.ec2.describe_instance_types().into_paginator().items().send();
        let found = pages.try_collect().await.classify("DescribeInstanceTypes")?;
        Ok(found.iter().filter_map(machine_type).collect())
    }
}

fn machine_type(info: &InstanceTypeInfo) -> Option<MachineType> {
    let name = info.instance_type()?.as_str();
    let (family, size) = name.split_once('.')?;
    // A `nano` instance has too little memory for a node.
    let is_special = size == "nano" || size.starts_with("metal");
    let architecture =
        info.processor_info()?.supported_architectures().iter().find_map(|kind| match kind {
            ArchitectureType::X8664 => Some(Architecture::Amd64),
            ArchitectureType::Arm64 => Some(Architecture::Arm64),
            _ => None,
        })?;
    Some(MachineType {
        name: name.to_owned(),
        cpus: info.v_cpu_info()?.default_v_cpus()?.try_into().ok()?,
        memory_mib: info.memory_info()?.size_in_mib()?.try_into().ok()?,
        architecture: Some(architecture),
        preference: FAMILIES.iter().position(|known| *known == family).filter(|_| !is_special),
        reference: String::new(),
    })
}

#[async_trait]
impl Cloud for Aws {
    type Settings = AwsSettings;

    const NAME: &'static str = "aws";
    const SCHEMA_PATCH: &'static str = include_str!("schema-patch.json");
    const MAX_DISK_GIB: u64 = 65_536;
    const NETWORK_SETTINGS: &'static [&'static str] = &["gateways"];

    fn validate(settings: &CloudSettings, zones: &[String]) -> Vec<SettingProblem> {
        validation::validate(settings, zones)
    }

    fn quotas() -> &'static [PublishedQuota] {
        quotas::PUBLISHED
    }

    async fn open(site: Site, settings: AwsSettings) -> Result<Self, Failure> {
        let mut loader = session::loader()?;
        if let Some(region) = &site.settings.region {
            loader = loader.region(Region::new(region.clone()));
        } else if site.is_offline {
            // The SDK would ask the instance metadata service.
            loader = loader.region(Region::new("unknown"));
        }
        if let Some(endpoint) = &site.settings.endpoint {
            loader = loader.endpoint_url(endpoint);
        }
        let config = loader.load().await;
        if config.region().is_none() {
            return Err(Failure::invalid("no region is configured for provider `aws`")
                .with_hint("set `region` for the site, as in `region: eu-central-1`, or set `AWS_REGION`"));
        }
        Ok(Self {
            site,
            settings,
            ec2: aws_sdk_ec2::Client::new(&config),
            elb: aws_sdk_elasticloadbalancingv2::Client::new(&config),
            sts: aws_sdk_sts::Client::new(&config),
            existing_subnets: OnceCell::new(),
            instance_types: OnceCell::new(),
            cache: Mutex::default(),
        })
    }

    async fn storage_credentials() -> Result<StorageCredentials, Failure> {
        session::storage_credentials().await
    }

    fn site(&self) -> &Site {
        &self.site
    }

    fn adjust_capabilities(&self, capabilities: &mut Capabilities) {
        capabilities.stale_ms = self.settings.stale_ms;
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        vec![("region", self.ec2.config().region().map_or_default(ToString::to_string))]
    }

    /// Each zone has a public and a private subnet.
    fn capacity(range: Ipv4Net, zones: usize) -> usize {
        cidr::capacity(cidr::subnet_prefix(range)) * 2 * zones
    }

    fn nat_gateway_count(&self, zones: usize) -> usize {
        match self.settings.gateways {
            Gateways::Single => 1,
            Gateways::PerZone => zones,
        }
    }

    async fn identity(&self) -> Result<String, Failure> {
        let caller = self.sts.get_caller_identity().send().await.classify("GetCallerIdentity")?;
        match (caller.account(), self.ec2.config().region()) {
            (Some(account), Some(region)) => Ok(format!("account {account}, region {region}")),
            _ => Err(Failure::invalid("GetCallerIdentity returned no account")),
        }
    }

    async fn find_image(&self, release: &str, architecture: Architecture) -> Result<String, Failure> {
        images::find(self, release, architecture).await
    }

    async fn zones(&self) -> Result<Vec<String>, Failure> {
        let found =
            self.ec2.describe_availability_zones().send().await.classify("DescribeAvailabilityZones")?;
        Ok(found.availability_zones().iter().filter_map(|zone| zone.zone_name.clone()).collect())
    }

    async fn machine_types(&self, zone: Option<&str>) -> Result<Vec<MachineType>, Failure> {
        let all = self.instance_types.get_or_try_init(|| self.list_instance_types()).await?;
        let no_zone =
            || Failure::invalid("a group has no zone").with_hint("set `zones` for the site or the group");
        let zone = zone.ok_or_else(no_zone)?;
        let call = self.ec2.describe_instance_type_offerings().location_type(LocationType::AvailabilityZone);
        let pages = call.filters(filter("location", zone)).into_paginator().items().send();
        let offerings = pages.try_collect().await.classify("DescribeInstanceTypeOfferings")?;
        let offered: BTreeSet<_> =
            offerings.iter().filter_map(|one| Some(one.instance_type()?.as_str())).collect();
        Ok(all.iter().filter(|known| offered.contains(known.name.as_str())).cloned().collect())
    }

    async fn preflight(&self, demand: &Demand<'_>) -> Vec<Failure> {
        Box::pin(preflight::check(self, demand)).await
    }

    async fn console_output(&self, machine: &ObservedResource) -> Result<String, Failure> {
        let call = self.ec2.get_console_output().instance_id(&machine.id);
        // Only Nitro instances have current output. The others post theirs some minutes after the boot.
        let latest = call.clone().latest(true).send().await;
        let response = match latest.tolerate("GetConsoleOutput", &["UnsupportedOperation"])? {
            Some(response) => response,
            None => call.send().await.classify("GetConsoleOutput")?,
        };
        let encoded = response.output().unwrap_or_default().replace(char::is_whitespace, "");
        let bytes = BASE64_STANDARD.decode(encoded).map_err(|error| {
            Failure::invalid(format!("GetConsoleOutput returned invalid Base64: {error}"))
        })?;
        Ok(String::from_utf8_lossy_owned(bytes))
    }

    async fn set_power(&self, machine: &ObservedResource, action: PowerAction) -> Result<(), Failure> {
        Box::pin(machine::set_power(self, &machine.path, &machine.id, action)).await.map(drop)
    }
}
