//! The API clients for one site, and the state that their calls share.

use std::sync::{Mutex, MutexGuard, PoisonError};

use aws_sdk_ec2::types::Subnet;
use castrum_kit::Site;
use castrum_kit::sizes::MachineType;
use tokio::sync::OnceCell;

use crate::cache::Cache;
use crate::settings::AwsSettings;

/// The provider for one AWS site.
pub(crate) struct Aws {
    pub(crate) site: Site,
    pub(crate) settings: AwsSettings,
    pub(crate) ec2: aws_sdk_ec2::Client,
    pub(crate) elb: aws_sdk_elasticloadbalancingv2::Client,
    pub(crate) sts: aws_sdk_sts::Client,
    /// The subnets of the site's existing VPC.
    pub(crate) existing_subnets: OnceCell<Vec<Subnet>>,
    pub(crate) instance_types: OnceCell<Vec<MachineType>>,
    pub(crate) cache: Mutex<Cache>,
}

impl Aws {
    pub(crate) fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
