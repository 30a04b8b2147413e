//! `castrum upgrade` and `rollback`.

use castrum_engine::ops::{self, Error, UpgradeTarget};

use super::apply::summarize;
use super::load;
use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{opts, print, print_json};
use crate::terminal::Terminal;
use crate::view::changes::{Changes, upgrade_json, upgrade_text};

/// `castrum upgrade`.
pub async fn upgrade(args: &args::Upgrade, global: &Global) -> Result<u8, Error> {
    let context = load(&args.blueprint.file)?;
    let (terminal, target) = (Terminal::approving(global, args.yes), target(args.images, &args.components));
    if !args.preview.check {
        let result = ops::upgrade(&context, &terminal, target).await?;
        return Ok(result.map_or(exit::SUCCESS, |result| summarize(&context, &result, global)));
    }
    let (pins, plan) = ops::check_upgrade(&context, &terminal, target).await?;
    let changes = Changes { components: &plan.changes, machines: &plan.machines };
    match global.output {
        Format::Table => print(&upgrade_text(&pins, changes, &plan.disruption, &opts(global, plan.now))),
        format => print_json(&upgrade_json(&pins, changes, &plan.disruption), format),
    }
    plan.check()?;
    Ok(if args.preview.detailed_exitcode && !pins.is_empty() { exit::DIFFERENCES } else { exit::SUCCESS })
}

/// `castrum rollback`.
pub async fn rollback(args: &args::Rollback, global: &Global) -> Result<u8, Error> {
    let context = load(&args.blueprint.file)?;
    let result = ops::rollback(
        &context,
        &Terminal::approving(global, args.yes),
        target(args.images, &args.components),
    )
    .await?;
    Ok(summarize(&context, &result, global))
}

fn target(images: bool, components: &[String]) -> UpgradeTarget<'_> {
    if images { UpgradeTarget::Images } else { UpgradeTarget::Packages(components) }
}
