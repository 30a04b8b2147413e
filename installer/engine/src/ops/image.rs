//! Builds a node image and writes it to a directory.

use std::path::Path;

use castrum_image::{ExportedImage, ImageCache, Recipe, Target};

use crate::change::frontend::Frontend;
use crate::error::Error;

/// Options of [`build_image`].
pub struct ImageOptions<'a> {
    pub target: Target,
    /// The operating system release, as in `debian-12`.
    pub release: &'a str,
    /// Debian packages to install in addition to those that every node needs.
    pub packages: &'a [String],
    pub dir: &'a Path,
}

/// Builds the image unless it is cached, and copies it to the directory. Blocks for minutes.
pub fn build_image(frontend: &dyn Frontend, options: &ImageOptions<'_>) -> Result<ExportedImage, Error> {
    // `mmdebstrap` also accepts files and patterns, whose contents the cache key would not cover.
    if let Some(name) = options.packages.iter().find(|name| !is_package_name(name)) {
        return Err(Error::usage(format!("`{name}` is not the name of a Debian package"))
            .hint("pass `--package NAME` once for each package"));
    }
    let recipe =
        Recipe::new(options.release, options.target)?.with_packages(options.packages.iter().cloned());
    let report = |activity: &str| frontend.note(&format!("{activity}\n"));
    Ok(ImageCache::default().export(&recipe, options.dir, &report)?)
}

/// See section 5.6.1 of the Debian Policy Manual.
fn is_package_name(name: &str) -> bool {
    let is_alphanumeric = |char: char| char.is_ascii_lowercase() || char.is_ascii_digit();
    name.starts_with(is_alphanumeric)
        && name.chars().all(|char| is_alphanumeric(char) || "+-.".contains(char))
}
