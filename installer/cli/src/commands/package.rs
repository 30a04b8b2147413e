//! `castrum package`.

use castrum_engine::ops::{self, ApplyOptions, NewRelease};
use castrum_project::blueprint_edit::BlueprintEdit;
use castrum_project::context::Context;
use castrum_project::error::Error;

use super::apply::summarize;
use super::shared::{block_on, load, load_quietly, run_on};
use crate::args::{Global, Package, PackageInstall, PlanApproval};
use crate::exit;
use crate::output::{note, note_opts, print_document, print_view};
use crate::terminal::Terminal;
use crate::view::json::Document;
use crate::view::package::{details_text, edit_text, packages_table};
use crate::view::plan::{plan_json, plan_text};
use crate::view::software::releases_table;

pub fn run(command: &Package, global: &Global) -> Result<u8, Error> {
    match command {
        // These two ignore simulated sites, whose virtual time would make downloads time out.
        Package::Search { term } => run_on(ops::runtime_for_provider(None)?, async {
            let context = optional_context(global)?;
            let repositories = context.as_ref().map(Context::repositories);
            let term = term.as_deref().unwrap_or_default();
            let packages = ops::search_packages(repositories, &Terminal::new(global), term).await?;
            let document = Document::Charts { items: &packages };
            print_document(&document, global, |opts| packages_table(&packages, opts));
            Ok(exit::SUCCESS)
        }),
        Package::Describe { chart, version } => run_on(ops::runtime_for_provider(None)?, async {
            let context = optional_context(global)?;
            let repositories = context.as_ref().map(Context::repositories);
            let details = ops::describe_package(repositories, chart, version.as_deref()).await?;
            // The defaults keep their line breaks.
            let data = || Document::Package(&details).to_raw_value();
            print_view(global, castrum_provider::now(), |opts| details_text(&details, opts), data);
            Ok(exit::SUCCESS)
        }),
        Package::Install(args) => block_on(global, install(args, global)),
        Package::Uninstall { name, delete_volumes, approval } => block_on(global, async {
            let edit = ops::uninstall_edit(&load_quietly(global)?, name)?;
            let options = ApplyOptions { delete_volumes: *delete_volumes, ..ApplyOptions::default() };
            apply_edit(&edit, "package uninstall", options, *approval, global).await
        }),
        Package::List => block_on(global, async {
            let releases = ops::list_releases(&load(global)?, &Terminal::new(global)).await?;
            let document = Document::Releases { items: &releases };
            print_document(&document, global, |opts| releases_table(&releases, opts));
            Ok(exit::SUCCESS)
        }),
        Package::Password { name } => block_on(global, async {
            let password = ops::release_password(&load_quietly(global)?, name).await?;
            let document = Document::Password { name, password: &password };
            print_document(&document, global, |_| format!("{password}\n"));
            Ok(exit::SUCCESS)
        }),
    }
}

/// Loads the blueprint, unless it is the default one and does not exist.
fn optional_context(global: &Global) -> Result<Option<Context>, Error> {
    global.has_blueprint().then(|| load_quietly(global)).transpose()
}

async fn install(args: &PackageInstall, global: &Global) -> Result<u8, Error> {
    let release = NewRelease {
        chart: &args.chart,
        name: args.name.as_deref(),
        version: args.version.as_deref(),
        namespace: args.namespace.as_deref(),
        needs: &args.needs,
        values_file: args.values.as_deref(),
        values: &args.set,
        secrets: &args.secrets,
    };
    let context = load_quietly(global)?;
    let (name, entry) = release.entry(context.repositories())?;
    let edit = ops::install_edit(&context, &name, &entry)?;
    apply_edit(&edit, "package install", ApplyOptions::default(), args.approval, global).await
}

async fn apply_edit(
    edit: &BlueprintEdit,
    verb: &'static str,
    options: ApplyOptions,
    approval: PlanApproval,
    global: &Global,
) -> Result<u8, Error> {
    note(&edit.context.warnings);
    let terminal = Terminal::approving_plan(global, approval);
    let diff = edit.diff();
    let file = &global.file;

    if !terminal.dry_run {
        note(&edit_text(file, &diff, &note_opts(global, castrum_provider::now())));
        let result = ops::apply_edit(edit, &terminal, verb, options).await?;
        return Ok(summarize(edit.context.platform(), &result, global));
    }

    let plan = ops::plan(&edit.context, &terminal, options).await?;
    let text = |opts: &_| edit_text(file, &diff, opts) + &plan_text(&plan, opts);
    print_view(global, plan.now, text, || plan_json(&plan, Some(&diff)));

    plan.check()?;
    Err(Error::end_of_dry_run())
}
