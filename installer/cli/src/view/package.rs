//! Search results, the description of a chart, and an edit to the blueprint.

use std::path::Path;

use castrum_engine::ops::{PackageDetails, PackageInfo};
use castrum_state::text::clean;

use super::Opts;
use super::style::{Text, Tone, comma_list, paint};
use super::table::{Table, cell};

pub fn packages_table(packages: &[PackageInfo], opts: &Opts) -> String {
    let mut table = Table::new(&["CHART", "VERSION", "APP VERSION", "CATEGORY", "DESCRIPTION"])
        .optional_columns(&["APP VERSION"]);
    for package in packages {
        let PackageInfo { chart, version, app_version, description, .. } = package;
        let category = package.category.as_deref().unwrap_or_default();
        table.row([cell(chart), cell(version), cell(app_version), cell(category), cell(description)]);
    }
    table.render_or("No chart matches.", opts)
}

pub fn details_text(details: &PackageDetails, opts: &Opts) -> String {
    let mut text = Text::new(opts);
    let info = &details.info;
    text.heading(&clean(&format!("{} {}", info.chart, info.version)));
    text.wrapped(2, &clean(&format!("  {}", info.description)));

    for (label, detail) in [
        ("App version", info.app_version.clone()),
        ("Category", info.category.clone().unwrap_or_default()),
        ("Images", comma_list(&details.images)),
        ("Passwords", comma_list(details.secrets.iter().map(|path| format!("RELEASE.{path}")))),
    ] {
        if !detail.is_empty() {
            text.wrapped(15, &format!("  {label:<12} {}", clean(&detail)));
        }
    }
    for sentence in &details.add_on {
        text.wrapped(2, &format!("  {}", clean(sentence)));
    }

    let values = details.values();
    text.heading_if_any("Values", &values);
    for (path, value) in values {
        let origin = match value.default {
            _ if details.managed.contains(&path) => "set by Castrum".to_owned(),
            Some(default) => format!("default {default}"),
            None => if value.required { "required" } else { "" }.to_owned(),
        };
        let facts = comma_list([value.kind, origin].into_iter().filter(|fact| !fact.is_empty()));
        text.wrapped(6, &clean(&format!("  {path}: {facts}")));
        if !value.description.is_empty() {
            text.styled(Tone::Dim, 6, &clean(&format!("      {}", value.description)));
        }
    }
    text.out
}

/// `diff` is that of a valid blueprint, so it has no control characters.
pub fn edit_text(file: &Path, diff: &str, opts: &Opts) -> String {
    let mut text = Text::new(opts);
    text.heading(&format!("Changes to {}", file.display()));
    for line in diff.lines() {
        let tone = match line.chars().next() {
            Some('+') => Tone::Good,
            Some('-') => Tone::Bad,
            _ => Tone::Dim,
        };
        text.line(&format!("  {}", paint(opts.color, tone, line)));
    }
    text.separate();
    text.out
}
