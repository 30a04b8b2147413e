//! The operating system interfaces that the agent uses: files, sockets, accounts and systemd.

pub(crate) mod accounts;
pub mod files;
pub(crate) mod net;
pub mod systemd;
