use crate::world::{Scenario, TestCluster};

pub const SCENARIOS: &[Scenario] = &[];

pub fn configure(_: &TestCluster) {}
