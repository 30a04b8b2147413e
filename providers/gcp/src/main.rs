//! The Google Compute Engine provider. `docs/providers/gcp.md` describes its settings and the objects that it creates.

mod api;
mod cloud;
mod errors;
mod layout;
mod link;
mod machine;
mod model;
mod objects;
mod preflight;
mod types;

fn main() -> std::process::ExitCode {
    castrum_common::tls::install_provider();
    castrum_kit::run::<cloud::Gcp>()
}
