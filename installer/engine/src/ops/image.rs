//! Builds a node image or pushes a container image.

use std::path::Path;

use castrum_config::stack::CommandKind;
use castrum_image::{ExportedImage, ImageCache, Recipe, Target};
use castrum_software::recipe::split_image;

use crate::access::master_command::Masters;
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend};
use crate::error::Error;
use crate::project::context::Context;
use crate::software::registry::{PushedImage, push};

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

/// Streams `archive` to every reachable master, as the image `NAME[:TAG]`.
pub async fn push_image(
    context: &Context,
    frontend: &dyn Frontend,
    archive: &Path,
    image: &str,
) -> Result<PushedImage, Error> {
    let (name, tag) = split_image(image).ok_or_else(|| {
        Error::usage(format!("`{image}` is not a valid image name"))
            .hint("use a lowercase name without a registry, and an optional tag, such as `team/shop:1.4`")
    })?;
    if !archive.is_file() {
        let problem = match archive.try_exists() {
            Ok(true) => "is not a regular file".to_owned(),
            Ok(false) => "does not exist".to_owned(),
            Err(error) => format!("cannot be read: {error}"),
        };
        return Err(Error::usage(format!("`{}` {problem}", archive.display()))
            .hint("create an archive with `docker save --output FILE IMAGE`"));
    }
    let masters = Masters::connect(context, frontend, CommandKind::PushImage).await?;
    approve(
        frontend,
        Confirmation::Implied(&format!(
            "This stores the image as `{name}:{tag}`, in place of any other with that tag."
        )),
    )?;
    push(&masters, |_| true, name, tag, archive).await
}
