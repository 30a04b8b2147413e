//! A fleet and a project port that refuse every request, for engines that only observe sites or delete resources.

use std::collections::BTreeMap;
use std::net::IpAddr;

use async_trait::async_trait;
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::manifest::Blob;
use castrum_model::names::{NodeName, Role};
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::plan::Step;
use castrum_planner::record::{ClusterState, StateChange};
use castrum_provider::{Enrollment, Failure, Fleet, FleetEvent, NodeEndpoint, Publication};

use super::project::{ProjectPort, UserDataByNode};

pub struct Noop;

fn unsupported() -> Failure {
    Failure::unsupported("this command does not connect to nodes")
}

#[async_trait]
impl Fleet for Noop {
    fn set_endpoints(&self, _: Vec<NodeEndpoint>) {}

    async fn wait_for_first_contact(&self) {}

    async fn enroll(&self, _: &Enrollment) -> Result<(), Failure> {
        Err(unsupported())
    }

    async fn upload(&self, _: &NodeName, _: &[Blob], _: &(dyn Fn(u64) + Send + Sync)) -> Result<(), Failure> {
        Err(unsupported())
    }

    async fn publish(&self, _: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        Err(unsupported())
    }

    async fn decommission(&self, _: &NodeName, _: DecommissionStep) -> Result<DecommissionProgress, Failure> {
        Err(unsupported())
    }

    async fn next_events(&self) -> Vec<FleetEvent> {
        std::future::pending().await
    }
}

#[async_trait]
impl ProjectPort for Noop {
    async fn user_data(&self, _: &Desired, _: &Observed, _: &[Step]) -> Result<UserDataByNode, Failure> {
        Err(unsupported())
    }

    async fn change_state(&self, _: StateChange) -> Result<ClusterState, Failure> {
        Err(unsupported())
    }

    async fn renew(&self, _: &NodeName, _: Role, _: IpAddr) -> Result<NodeCertificate, Failure> {
        Err(unsupported())
    }

    async fn advance_rotation(&self, _: RotationStage, _: &[NodeName]) -> Result<PublicKeys, Failure> {
        Err(unsupported())
    }
}
