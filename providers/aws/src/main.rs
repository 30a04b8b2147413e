//! The provider `aws`: machines of Amazon EC2 and what they stand on, for one site of one cluster, as an executable that
//! speaks the provider protocol.

mod client;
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

use castrum_provider::About;

fn main() -> ExitCode {
    let about = About { name: "aws", version: env!("CARGO_PKG_VERSION"), validate: validate::validate };
    castrum_provider::run(about, provider::open)
}
