//! Nobody to talk to: for looks at places only, and for removals, which need no node's consent.

use std::collections::BTreeMap;
use std::net::IpAddr;

use async_trait::async_trait;
use castrum_engine::engine::{ProjectPort, Tickets};
use castrum_model::availability::{Leave, Left};
use castrum_model::charter::Charter;
use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::plan::Step;
use castrum_provider::{Enrollment, Failure, FailureClass, Fleet, News, Publication, Reach};

/// A fleet without nodes and a project that gives nothing away.
pub(super) struct Nobody;

fn unsupported() -> Failure {
    Failure::new(FailureClass::Unsupported, "this command talks to no nodes")
}

#[async_trait]
impl Fleet for Nobody {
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
impl ProjectPort for Nobody {
    async fn tickets(&self, _: &Desired, _: &Observed, _: &[Step]) -> Result<Tickets, Failure> {
        Err(unsupported())
    }

    async fn pin_founder(
        &self,
        _: &ComponentName,
        _: &NodeName,
        _: Option<&NodeName>,
    ) -> Result<NodeName, Failure> {
        Err(unsupported())
    }

    async fn pin_charter(&self, _: &ComponentName, _: &Charter) -> Result<(), Failure> {
        Err(unsupported())
    }

    async fn renew(&self, _: &NodeName, _: Role, _: IpAddr) -> Result<NodeKeys, Failure> {
        Err(unsupported())
    }

    async fn turn_keys(&self, _: Stage, _: &[NodeName]) -> Result<Keys, Failure> {
        Err(unsupported())
    }

    async fn end_restore(&self, _: &ComponentName, _: &str, _: bool) -> Result<(), Failure> {
        Err(unsupported())
    }

    async fn begin_replacement(&self, _: &NodeName) -> Result<bool, Failure> {
        Err(unsupported())
    }

    async fn end_replacement(&self, _: &NodeName) -> Result<(), Failure> {
        Err(unsupported())
    }
}
