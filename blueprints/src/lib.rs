//! Everything of Castrum that can be computed: document, blueprint, desired, plan.
//!
//! Nothing in this crate does I/O, reads a clock, draws chance or spawns; `clippy.toml` and the dependency list hold it
//! to that. Read the modules in this order: [`names`], [`blueprint`], [`stack`], [`desired`], [`preflight`], [`manifest`],
//! [`status`], [`observed`], [`plan`].

pub mod availability;
pub mod backup;
pub mod blueprint;
pub mod boot;
pub mod change;
pub mod charter;
pub mod check;
pub mod desired;
pub mod document;
pub mod event;
pub mod keys;
pub mod lock;
pub mod manifest;
pub mod names;
pub mod network;
pub mod node;
pub mod observed;
pub mod plan;
pub mod planted;
pub mod preflight;
pub mod recover;
pub mod render;
pub mod resource;
pub mod settings;
pub mod stack;
pub mod stacks;
pub mod status;
pub mod trust;
pub mod wire;
