//! A fleet and a project port that refuse every request, for engines that only observe sites or delete resources.

use std::collections::BTreeMap;
use std::net::IpAddr;

use async_trait::async_trait;
use castrum_model::availability::{Leave, Left};
use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::manifest::Blob;
use castrum_model::names::{NodeName, Role};
use castrum_planner::desired::Desired;
use castrum_planner::lock::{ClusterState, StateChange};
use castrum_planner::observed::Observed;
use castrum_planner::plan::Step;
use castrum_provider::{Enrollment, Failure, FailureClass, Fleet, News, Publication, Reach};

use super::{ProjectPort, Tickets};

/// A fleet without nodes and a project that gives nothing away.
pub struct Noop;

fn unsupported() -> Failure {
    Failure::new(FailureClass::Unsupported, "this command talks to no nodes")
}

#[async_trait]
impl Fleet for Noop {
    fn reach(&self, _: Vec<Reach>) {}

    async fn first_contact(&self) {}

    async fn enroll(&self, _: &Enrollment) -> Result<(), Failure> {
        Err(unsupported())
    }

    async fn fill(&self, _: &NodeName, _: &[Blob], _: &(dyn Fn(u64) + Send + Sync)) -> Result<(), Failure> {
        Err(unsupported())
    }

    async fn publish(&self, _: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        Err(unsupported())
    }

    async fn leave(&self, _: &NodeName, _: Leave) -> Result<Left, Failure> {
        Err(unsupported())
    }

    async fn news(&self) -> Vec<News> {
        std::future::pending().await
    }
}

#[async_trait]
impl ProjectPort for Noop {
    async fn tickets(&self, _: &Desired, _: &Observed, _: &[Step]) -> Result<Tickets, Failure> {
        Err(unsupported())
    }

    async fn change_state(&self, _: StateChange) -> Result<ClusterState, Failure> {
        Err(unsupported())
    }

    async fn renew(&self, _: &NodeName, _: Role, _: IpAddr) -> Result<NodeKeys, Failure> {
        Err(unsupported())
    }

    async fn turn_keys(&self, _: Stage, _: &[NodeName]) -> Result<Keys, Failure> {
        Err(unsupported())
    }
}
