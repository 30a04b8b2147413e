//! The operating system that nodes run.

/// The OS release of the images that providers build or look up for nodes.
pub const RELEASE: &str = "debian-12";

/// The Debian suite name of [`RELEASE`].
pub const SUITE: &str = "bookworm";

/// The glibc version of [`RELEASE`]. Binaries that need a newer glibc do not run on nodes.
pub const LIBC: (u32, u32) = (2, 36);
