//! The `aws` provider executable. Manages EC2 instances and their supporting resources for one site of one
//! cluster.

mod failure;
mod images;
mod labels;
mod list;
mod observe;
mod preflight;
mod provider;
mod resources;
mod settings;
mod site;
mod status;
mod validate;
mod wait;

use std::process::ExitCode;

use castrum_provider::ProviderMetadata;

fn main() -> ExitCode {
    let info =
        ProviderMetadata { name: "aws", version: env!("CARGO_PKG_VERSION"), validate: validate::validate };
    castrum_provider::run(info, site::AwsProvider::open)
}
