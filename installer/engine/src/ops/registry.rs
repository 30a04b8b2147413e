//! Pushes a container image to the registries on the masters.

use std::path::Path;

use castrum_config::stack::CommandKind;
use castrum_model::names::NodeName;
use serde::Serialize;

use super::context::Context;
use super::error::Error;
use super::frontend::Frontend;
use super::master_command::run_on_masters;
use crate::text::clean;

/// The OCI distribution specification allows 128 characters. The rest is left for the stack's own bookkeeping.
const MAX_TAG_CHARS: usize = 100;

#[derive(Debug, Serialize)]
pub struct PushedImage {
    /// The reference for workloads, with its digest.
    pub reference: String,
    /// The masters that stored the image.
    pub masters: Vec<NodeName>,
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
        return Err(Error::usage(format!("`{}` is not a regular file", archive.display()))
            .hint("create an archive with `docker save --output FILE IMAGE`"));
    }
    let pushed = jiff::Timestamp::now().as_millisecond().to_string();
    let variables = [("NAME", name), ("TAG", tag), ("PUSHED", pushed.as_str())];
    let outputs =
        run_on_masters(context, frontend, CommandKind::PushImage, &variables, Some(archive)).await?;
    let reference = outputs.values().next().expect("at least one master succeeded");
    if outputs.values().any(|other| other != reference) {
        return Err(Error::other("the masters computed different digests for the image")
            .hint("run `castrum apply` so that all masters run the same versions, then push again"));
    }
    Ok(PushedImage { reference: clean(reference), masters: outputs.keys().cloned().collect() })
}

/// Splits `NAME[:TAG]`. Returns `None` if a part has characters that the OCI distribution specification forbids.
fn split_image(image: &str) -> Option<(&str, &str)> {
    let (name, tag) = image.split_once(':').unwrap_or((image, "latest"));
    let is_word = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    // As in Docker, a first part with a dot is a registry's host name.
    let has_registry = name.split_once('/').is_some_and(|(first, _)| first.contains('.'));
    let is_name =
        !has_registry && name.split('/').all(is_word) && !name.contains(|c: char| c.is_ascii_uppercase());
    (is_name && is_word(tag) && tag.len() <= MAX_TAG_CHARS).then_some((name, tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_a_path_with_an_optional_tag() {
        assert_eq!(split_image("shop"), Some(("shop", "latest")));
        assert_eq!(split_image("team/shop:V1.4"), Some(("team/shop", "V1.4")));
        for invalid in [
            "",
            "Shop",
            "../shop",
            "shop:",
            "shop:_1",
            "host:5000/shop",
            "example.org/shop",
            "shop@sha256:0",
            "a b",
        ] {
            assert_eq!(split_image(invalid), None, "{invalid}");
        }
    }
}
