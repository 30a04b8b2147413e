//! The operating system interfaces that the agent uses: files, sockets, accounts, processes, sysctls and systemd.

pub(crate) mod accounts;
pub mod files;
pub(crate) mod frozen;
pub(crate) mod net;
pub(crate) mod sysctls;
pub mod systemd;
