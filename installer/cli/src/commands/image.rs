//! `castrum image build` and `castrum image push`.

use castrum_engine::ops::{self, Error, ImageOptions};
use castrum_image::Target;

use super::load_quietly;
use crate::args::{Format, Global, ImageBuild, ImagePush, ImageTarget};
use crate::exit;
use crate::output::{print, print_json};
use crate::terminal::Terminal;
use crate::view::image::{image_json, image_text};
use crate::view::json::Document;

pub fn build(args: &ImageBuild, global: &Global) -> Result<u8, Error> {
    let target = match args.target {
        ImageTarget::Vm => Target::Vm,
        ImageTarget::Metal => Target::Metal,
    };
    let options = ImageOptions { target, release: &args.release, packages: &args.packages, dir: &args.out };
    let image = ops::build_image(&Terminal::new(global), &options)?;
    match global.output {
        Format::Table => print(&image_text(&image, target)),
        format => print_json(&image_json(&image, &options), format),
    }
    Ok(exit::SUCCESS)
}

pub async fn push(args: &ImagePush, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let pushed = ops::push_image(
        &context,
        &Terminal::approving(global, args.dry_run.into()),
        &args.archive,
        &args.image,
    )
    .await?;
    match global.output {
        Format::Table => print(&format!("{}\n", pushed.reference)),
        format => print_json(&Document::PushedImage(&pushed).to_value(), format),
    }
    Ok(exit::SUCCESS)
}
