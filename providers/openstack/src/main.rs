//! The `openstack` provider.
//!
//! `session` authenticates and sends requests. `types` describes the object types, `listing` reads objects, `objects` changes
//! them, and `layout` composes resources from them. `account` has the settings and the lookups.

mod account;
mod controllers;
mod error;
mod labels;
mod layout;
mod listing;
mod model;
mod objects;
mod preflight;
mod removal;
mod session;
mod types;

use std::process::ExitCode;

// The authentication plugins register themselves when they are linked. The published `openstack_sdk` 0.22.8 does not link them,
// because its build script misreads the normalized manifest. The WebSSO plugin is left out, because it prompts.
use openstack_sdk_auth_applicationcredential as _;
use openstack_sdk_auth_oidcaccesstoken as _;
use openstack_sdk_auth_oidcclientcredentials as _;
use openstack_sdk_auth_password as _;

fn main() -> ExitCode {
    castrum_common::tls::install_provider();
    castrum_kit::run::<account::OpenStack>()
}
