use crate::world::Scenario;

pub const SCENARIOS: &[Scenario] = &[];
