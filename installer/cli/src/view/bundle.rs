//! The signer and the contents of an offline bundle.

use castrum_engine::ops::BundleInfo;
use castrum_state::text::clean;

use super::Opts;
use super::style::bytes;
use super::table::{Table, cell};

pub fn bundle_text(bundle: &BundleInfo, opts: &Opts) -> String {
    let BundleInfo { signer, fingerprint, contents, index } = bundle;
    let mut table = Table::new(&["KIND", "NAME", "SIZE"]);
    for content in contents {
        table.row([cell(content.kind), cell(&content.name), cell(bytes(content.bytes))]);
    }
    format!(
        "Signer:       {signer}\nFingerprint:  {fingerprint}\nCastrum:      {}\nStack:        {} {}\nSize:         {}\n\n{}",
        clean(&index.castrum_version),
        clean(&index.stack.name),
        clean(&index.stack.version),
        bytes(index.blobs.values().sum()),
        table.render(opts)
    )
}
