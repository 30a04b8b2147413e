//! `castrum image`.

use castrum_engine::ops::{self, ImageDeletion, ImageOptions, StoredImage};
use castrum_image::Target;
use castrum_project::error::Error;

use super::shared::load_quietly;
use crate::args::{Global, ImageBuild, ImageDelete, ImagePush, ImageTarget, KubeconfigFlags};
use crate::exit;
use crate::output::{note_summary, print_document};
use crate::terminal::Terminal;
use crate::view::image::{image_document, image_text, images_table};
use crate::view::json::Document;

pub fn build(args: &ImageBuild, global: &Global) -> Result<u8, Error> {
    let target = match args.target {
        ImageTarget::Vm => Target::Vm,
        ImageTarget::Metal => Target::Metal,
    };
    let options = ImageOptions {
        target,
        architecture: args.architecture,
        release: &args.release,
        packages: &args.packages,
        dir: &args.out,
        no_cache: args.no_cache,
    };
    let image = ops::build_image(&Terminal::new(global), &options)?;
    print_document(&image_document(&image, &options), global, |_| image_text(&image, target));
    Ok(exit::SUCCESS)
}

pub async fn push(args: &ImagePush, global: &Global) -> Result<u8, Error> {
    let terminal = Terminal::approving(global, args.dry_run.into());
    let pushed = match args.kubeconfig.choice(global) {
        Some(choice) => {
            let access = ops::UserAccess::open(&choice).await?;
            Box::pin(ops::push_image_as_user(&access, &terminal, &args.archive, &args.image)).await?
        }
        None => {
            Box::pin(ops::push_image(&load_quietly(global)?, &terminal, &args.archive, &args.image)).await?
        }
    };
    print_document(&Document::PushedImage(&pushed), global, |_| format!("{}\n", pushed.reference));
    Ok(exit::SUCCESS)
}

pub async fn list(kubeconfig: &KubeconfigFlags, global: &Global) -> Result<u8, Error> {
    if let Some(choice) = kubeconfig.choice(global) {
        let access = ops::UserAccess::open(&choice).await?;
        let images = Box::pin(ops::list_images_as_user(&access)).await?;
        show(
            &images,
            "No images that you may list. The role `edit` allows that, but `view` does not.",
            global,
        );
    } else {
        let images = Box::pin(ops::list_images(&load_quietly(global)?, &Terminal::new(global))).await?;
        show(&images, "No images.", global);
    }
    Ok(exit::SUCCESS)
}

pub async fn delete(args: &ImageDelete, global: &Global) -> Result<u8, Error> {
    let options = ImageDeletion { image: &args.image, only_superseded: args.superseded, force: args.force };
    let terminal = Terminal::approving(global, args.approval);
    let deleted = match args.kubeconfig.choice(global) {
        Some(choice) => {
            let access = ops::UserAccess::open(&choice).await?;
            Box::pin(ops::delete_image_as_user(&access, &terminal, options)).await?
        }
        None => Box::pin(ops::delete_image(&load_quietly(global)?, &terminal, options)).await?,
    };
    note_summary("Deleted:\n", global);
    show(&deleted, "No images.", global);
    Ok(exit::SUCCESS)
}

fn show(images: &[StoredImage], placeholder: &str, global: &Global) {
    print_document(&Document::Images { items: images }, global, |opts| {
        images_table(images, placeholder, opts)
    });
}
