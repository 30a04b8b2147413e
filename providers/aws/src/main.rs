//! The `aws` provider executable. Manages EC2 instances and their supporting resources for one site of one cluster.
//!
//! It implements the kit's `Resources` directly, because AWS differs from the clouds that `ObjectApi` serves: objects have
//! generated IDs instead of names, listings are eventually consistent, and only some calls have idempotency tokens.

mod cache;
mod client;
mod cloud;
mod controllers;
mod create;
mod failure;
mod images;
mod labels;
mod list;
mod preflight;
mod quotas;
mod resources;
mod session;
mod settings;
mod validation;

fn main() -> std::process::ExitCode {
    castrum_kit::run::<client::Aws>()
}
