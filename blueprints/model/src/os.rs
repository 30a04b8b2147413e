//! The operating system that nodes run.

/// The release that nodes are made from, where the place makes images or has its own.
pub const RELEASE: &str = "debian-12";

/// What that release is called among package archives.
pub const SUITE: &str = "bookworm";

/// The version of its C library: what needs a newer one does not run on nodes.
pub const LIBC: (u32, u32) = (2, 36);
