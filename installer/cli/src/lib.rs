//! The `castrum` command line: arguments and views.

pub mod cli;
pub mod commands;
pub mod view;
