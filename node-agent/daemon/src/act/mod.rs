//! The thin half: does what was decided, and looks at what there is. Nothing here chooses anything.

mod availability;
mod call;
pub mod files;
mod join;
mod leave;
pub mod probe;
pub mod systemd;
pub mod unpack;

pub(crate) mod accounts;
mod perform;
mod script;
mod sets;
#[cfg(test)]
mod tests;

pub(crate) use availability::set as set_availability;
pub(crate) use join::read_fact;
pub(crate) use leave::{HOLD, see_off, supersede};
pub use perform::{ActError, Actor};
