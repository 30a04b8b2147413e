//! Node images for the providers that have no image catalog of their own: `local`, `libvirt` and `metal`.
//!
//! An [`ImageCache`] builds Debian images from a [`Recipe`], downloads vendor images, and converts both to the
//! format that a provider needs. [`Seed`] is the `NoCloud` volume that passes user data to a machine.
//!
//! Every function blocks, some for minutes. Call them from a blocking thread.

mod apt;
mod archive;
mod build;
mod cache;
mod disk;
mod download;
mod export;
mod fat;
mod host;
mod seed;

pub use build::{BuiltImage, Recipe, Target};
pub use cache::{DiskFile, DiskFormat, ImageCache};
pub use export::ExportedImage;
pub use host::{file_error, host_identity, if_exists, run, sha256_of};
pub use seed::Seed;

/// Receives a description of the current step of a long operation, such as `downloading the image: 120 of 330 MiB`.
pub type Reporter<'a> = &'a dyn Fn(&str);
