//! `castrum bundle create` and `castrum bundle inspect`.

use std::path::Path;

use castrum_engine::ops::{self, BundleInfo};
use castrum_project::error::Error;

use super::shared::load;
use crate::args::{BundleCreate, Global};
use crate::exit;
use crate::output::{note, print_document};
use crate::terminal::Terminal;
use crate::view::bundle::bundle_text;
use crate::view::json::Document;

pub async fn create(args: &BundleCreate, global: &Global) -> Result<u8, Error> {
    let context = load(global)?;
    show(&ops::create_bundle(&context, &Terminal::new(global), &args.key, &args.out).await?, global);
    note(&format!("wrote `{0}`; install from it with `castrum apply --bundle {0}`\n", args.out.display()));
    Ok(exit::SUCCESS)
}

pub fn inspect(bundle: &Path, global: &Global) -> Result<u8, Error> {
    show(&ops::inspect_bundle(bundle)?, global);
    note("the bundle is intact; `apply` accepts it if the blueprint's `bundle.signers` lists its signer\n");
    Ok(exit::SUCCESS)
}

fn show(bundle: &BundleInfo, global: &Global) {
    print_document(&Document::Bundle(bundle), global, |opts| bundle_text(bundle, opts));
}
