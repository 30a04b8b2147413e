//! Tests of the views with a small, an empty, a malicious and a large cluster.

mod conditions;
mod fixtures;
mod formatting;
mod golden;
mod health;
mod hostile;
mod large;
mod outages;
mod progress;
mod timelines;
