//! Builds a node image or manages the container images in the cluster's registry.

use std::collections::BTreeSet;
use std::path::Path;

use castrum_config::stack::CommandKind;
use castrum_image::{ExportedImage, ImageCache, Recipe, Target};
use castrum_model::os::Architecture;
use castrum_software::kubernetes::inventory::image_users;
use castrum_software::recipe::split_image;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::kubernetes::kubernetes;
use crate::access::master_command::Masters;
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend};
use crate::error::{Error, ErrorClass, WithClass as _};
use crate::project::context::Context;
use crate::software::registry::{PushedImage, push};

/// Options of [`build_image`].
pub struct ImageOptions<'a> {
    pub target: Target,
    pub architecture: Architecture,
    /// The operating system release, as in `debian-12`.
    pub release: &'a str,
    /// Debian packages to install in addition to those that every node needs.
    pub packages: &'a [String],
    pub dir: &'a Path,
    /// Build with the mirror's current packages, and neither read nor change the cache.
    pub no_cache: bool,
}

/// Builds the image unless it is cached, and copies it to the directory. Blocks for minutes.
pub fn build_image(frontend: &dyn Frontend, options: &ImageOptions<'_>) -> Result<ExportedImage, Error> {
    // `mmdebstrap` also accepts files and patterns, whose contents the cache key would not cover.
    if let Some(name) = options.packages.iter().find(|name| !is_package_name(name)) {
        return Err(Error::usage(format!("`{name}` is not the name of a Debian package"))
            .hint("pass `--package NAME` once for each package"));
    }
    let recipe = Recipe::new(options.release, options.architecture, options.target)?
        .with_packages(options.packages.iter().cloned());
    let report = |activity: &str| frontend.note(&format!("{activity}\n"));
    let export = |cache: &ImageCache| cache.export(&recipe, options.dir, &report);
    let cache = ImageCache::default();
    Ok(if options.no_cache { cache.with_empty(export) } else { export(&cache) }?)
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
    let (name, tag) = parse_image(image)?;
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

fn parse_image(image: &str) -> Result<(&str, &str), Error> {
    split_image(image).ok_or_else(|| {
        Error::usage(format!("`{image}` is not a valid image name"))
            .hint("use a lowercase name without a registry, and an optional tag, such as `team/shop:1.4`")
    })
}

/// One push of a container image. The pushes of a tag sort by time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct StoredImage {
    pub name: String,
    pub tag: String,
    /// In Unix milliseconds.
    pub pushed: u64,
    pub digest: String,
    /// The compressed size. Images may share layers.
    pub bytes: u64,
    /// Whether a later push has taken the tag, so that the image is available only by its digest.
    #[serde(default)]
    pub superseded: bool,
}

/// The images of all reachable masters, sorted.
pub async fn list_images(context: &Context, frontend: &dyn Frontend) -> Result<Vec<StoredImage>, Error> {
    stored_images(&Masters::connect(context, frontend, CommandKind::ListImages).await?).await
}

async fn stored_images(masters: &Masters<'_>) -> Result<Vec<StoredImage>, Error> {
    let mut all = BTreeSet::new();
    for output in masters.run(CommandKind::ListImages, |_| true, &[], || Ok(().into())).await?.values() {
        all.extend(serde_json::from_str::<Vec<StoredImage>>(output).with_class(ErrorClass::Platform)?);
    }
    let mut images = Vec::from_iter(all);
    for pushes in images.chunk_by_mut(|a, b| a.name == b.name && a.tag == b.tag) {
        pushes.iter_mut().rev().skip(1).for_each(|earlier| earlier.superseded = true);
    }
    Ok(images)
}

/// The arguments of `castrum image delete`.
#[derive(Clone, Copy)]
pub struct ImageDeletion<'a> {
    /// `NAME[:TAG]`.
    pub image: &'a str,
    /// Keep the newest push.
    pub only_superseded: bool,
    /// Do not check that the image is unused.
    pub force: bool,
}

/// Deletes the pushes of a tag, and returns them. An unreachable master follows when it returns.
pub async fn delete_image(
    context: &Context,
    frontend: &dyn Frontend,
    options: ImageDeletion<'_>,
) -> Result<Vec<StoredImage>, Error> {
    let (name, tag) = parse_image(options.image)?;
    let masters = Masters::connect(context, frontend, CommandKind::DeleteImage).await?;
    let mut images = stored_images(&masters).await?;
    images.retain(|image| image.name == name);
    if images.iter().all(|image| image.tag != tag) {
        return Err(Error::usage(format!("the registry has no image `{name}:{tag}`"))
            .hint("`castrum image list` shows the images"));
    }

    let (deleted, kept): (Vec<_>, Vec<_>) = images
        .into_iter()
        .partition(|image| image.tag == tag && (image.superseded || !options.only_superseded));
    let Some(last) = deleted.last() else { return Ok(deleted) };
    if !options.force && context.stack.kubeconfig.is_some() {
        let skip = "pass `--force` to delete the image anyway";
        let users = async { Ok::<_, Error>(image_users(&Box::pin(kubernetes(context)).await?.api).await?) };
        for (reference, user) in users.await.map_err(|error| error.hint(skip))? {
            let is_among = |images: &[StoredImage]| images.iter().any(|image| image.is_named_by(&reference));
            if is_among(&deleted) && !is_among(&kept) {
                return Err(Error::refused(format!(
                    "{user} uses `{name}:{tag}`, and could not start on another node"
                ))
                .hint(skip));
            }
        }
    }

    approve(frontend, Confirmation::DeleteImage { image: &format!("{name}:{tag}"), pushes: deleted.len() })?;
    let variables = [("NAME", name), ("TAG", tag), ("PUSHED", &last.pushed.to_string())];
    masters.run(CommandKind::DeleteImage, |_| true, &variables, || Ok(().into())).await?;
    Ok(deleted)
}

impl StoredImage {
    /// Whether a container's `image` resolves to this push. A digest takes precedence over a tag.
    fn is_named_by(&self, reference: &str) -> bool {
        let (image, digest) = reference.split_once('@').unwrap_or((reference, ""));
        let Some((name, tag)) = image.strip_prefix("registry.castrum.internal/").and_then(split_image) else {
            return false;
        };
        name == self.name
            && if digest.is_empty() { tag == self.tag && !self.superseded } else { digest == self.digest }
    }
}
