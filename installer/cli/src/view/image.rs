//! The results of `castrum image`.

use castrum_engine::ops::{ImageOptions, StoredImage};
use castrum_image::{ExportedImage, Target};
use castrum_model::names::Timestamp;
use castrum_state::text::clean;
use serde_json::Value;

use super::Opts;
use super::json::{self, Document};
use super::style::{bytes, comma_list, duration};
use super::table::{Table, cell};

pub fn images_table(images: &[StoredImage], placeholder: &str, opts: &Opts) -> String {
    let mut table = Table::new(&["IMAGE", "STATE", "DIGEST", "SIZE", "AGE"]);
    for image in images {
        let short_digest: String = image.digest.trim_start_matches("sha256:").chars().take(12).collect();
        table.row([
            cell(format!("{}:{}", image.name, image.tag)),
            cell(if image.superseded { "superseded" } else { "current" }),
            cell(short_digest),
            cell(bytes(image.bytes)),
            cell(duration(opts.now.since(Timestamp(image.pushed)))),
        ]);
    }
    table.render_or(placeholder, opts)
}

/// A built image, with the lines that make a blueprint use it.
pub fn image_text(image: &ExportedImage, target: Target) -> String {
    let (disk, digest) = image.qcow2_disk();
    let dir = clean(&image.dir.to_string_lossy());
    // A JSON string is also a quoted YAML string.
    let quoted_dir = Value::from(dir.as_str());
    let quoted_disk = Value::from(clean(&disk.to_string_lossy()));
    let imager = if target == Target::Metal {
        format!("    settings:\n      imager: {quoted_dir}\n")
    } else {
        String::new()
    };
    format!(
        "Wrote {} and their checksums to `{dir}`.\n\nTo use the image, add these lines to a site in the blueprint:\n\n    \
         image:\n      path: {quoted_disk}\n      sha256: \"{digest}\"\n{imager}",
        comma_list(image.files.keys())
    )
}

pub(crate) fn image_document<'a>(image: &'a ExportedImage, options: &ImageOptions<'a>) -> Document<'a> {
    let (disk, digest) = image.qcow2_disk();
    Document::Image(json::BuiltImage {
        target: options.target,
        release: options.release,
        dir: image.dir.to_string_lossy().into_owned(),
        files: &image.files,
        image: json::ImageFile { path: disk.to_string_lossy().into_owned(), sha256: digest },
    })
}
