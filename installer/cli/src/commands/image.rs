//! `castrum image build`.

use castrum_engine::ops::{self, Error, ImageOptions};
use castrum_image::Target;

use crate::args::{Format, Global, ImageBuild, ImageTarget};
use crate::exit;
use crate::output::{print, print_json};
use crate::terminal::Terminal;
use crate::view::image::{image_json, image_text};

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
