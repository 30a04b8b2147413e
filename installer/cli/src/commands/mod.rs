//! The commands, one module per command or family. Each returns its exit code.

mod apply;
mod backup;
mod bundle;
mod explain;
mod fmt;
mod image;
mod init;
mod inspect;
mod journal;
mod keys;
mod kubernetes;
mod logs;
mod machine;
mod node;
mod package;
mod provider;
mod repair;
mod validate;
mod watch;

use std::path::Path;
use std::str::FromStr;

use castrum_engine::ops::{self, Context, Error, ErrorClass};
use tokio::runtime::Runtime;

use crate::args::{Bundle, Cli, Command, Global, Image, Provider};
use crate::exit;
use crate::output::{note, print};

pub fn run(cli: &mut Cli) -> Result<u8, Error> {
    cli.global.inputs = ops::read_variables(&cli.global.variable_files, &cli.global.variables)?;
    let global = &cli.global;
    match &cli.command {
        Command::Init(args) => init::run(args),
        Command::Validate(args) => validate::run(args, global),
        Command::Fmt(args) => fmt::run(args),
        Command::Explain(args) if args.path.as_deref() == Some("wait") => {
            block_on(&args.blueprint.file, global, inspect::explain_waits(args, global))
        }
        Command::Explain(args) => explain::run(args, global),
        Command::Graph(args) => block_on(&args.blueprint.file, global, inspect::graph(args, global)),
        Command::Timeline(args) => journal::show_timeline(args, global),
        Command::Completion { shell } => {
            // `generate` panics on a write error, so it writes to a buffer.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut crate::command(), "castrum", &mut script);
            print(&String::from_utf8_lossy(&script));
            Ok(exit::SUCCESS)
        }
        Command::ManPages { directory } => {
            clap_mangen::generate_to(crate::command(), directory).map(|()| exit::SUCCESS).map_err(|error| {
                let message = format!("cannot write the man pages to `{}`: {error}", directory.display());
                Error::new(ErrorClass::Other, message)
            })
        }
        Command::Plan(args) => block_on(&args.blueprint.file, global, apply::plan(args, global)),
        Command::Apply(args) if args.watch.is_enabled => {
            watch::run(&args.file, &args.watch, args.approval.allow_data_loss, global)
        }
        Command::Apply(args) => apply::apply(args, global),
        Command::Scale(args) => block_on(&args.blueprint.file, global, apply::scale(args, global)),
        Command::Package(command) => package::run(command, global),
        Command::Upgrade(args) => block_on(&args.blueprint.file, global, apply::upgrade(args, global)),
        Command::Rollback(args) => block_on(&args.blueprint.file, global, apply::rollback(args, global)),
        Command::Destroy(args) => block_on(&args.blueprint.file, global, apply::destroy(args, global)),
        Command::Unlock(args) => repair::unlock(args, global),
        Command::Forget(args) => {
            block_on(&args.blueprint.file, global, async { repair::forget(args, global) })
        }
        Command::Recover(args) => block_on(&args.blueprint.file, global, repair::recover(args, global)),
        Command::Backup(args) => block_on(args.file(), global, backup::backup(args, global)),
        Command::Restore(args) => block_on(&args.blueprint.file, global, backup::restore(args, global)),
        Command::Keys(args) => block_on(args.file(), global, keys::keys(args, global)),
        Command::AdminCert(args) => block_on(&args.blueprint.file, global, keys::admin_cert(args, global)),
        Command::Kubeconfig(args) => {
            block_on(&args.blueprint.file, global, kubernetes::kubeconfig(args, global))
        }
        Command::Kubectl(args) => kubernetes::kubectl(args, global),
        Command::Status(args) => block_on(&args.blueprint.file, global, inspect::status(args, global)),
        Command::Ui(args) => crate::ui::serve(args, global),
        Command::Get(args) => block_on(&args.blueprint.file, global, inspect::get(args, global)),
        Command::Preflight(args) => block_on(&args.blueprint.file, global, inspect::preflight(args, global)),
        Command::WaitFor(args) => block_on(&args.blueprint.file, global, inspect::wait_for(args, global)),
        Command::Logs(args) => block_on(&args.blueprint.file, global, logs::search(args, global)),
        Command::Events(args) => block_on(&args.blueprint.file, global, journal::events(args, global)),
        Command::Node(args) => block_on(args.file(), global, node::run(args, global)),
        Command::Image(Image::Build(args)) => image::build(args, global),
        Command::Image(Image::Push(args)) => {
            block_on(&args.blueprint.file, global, image::push(args, global))
        }
        Command::Bundle(Bundle::Create(args)) => {
            block_on(&args.blueprint.file, global, bundle::create(args, global))
        }
        Command::Bundle(Bundle::Inspect { bundle }) => bundle::inspect(bundle, global),
        Command::Provider(Provider::List) => run_on(ops::runtime_for_provider(None)?, provider::list(global)),
        Command::Provider(Provider::Check(args)) => {
            run_on(ops::runtime_for_provider(Some(&args.name))?, provider::check(args, global))
        }
    }
}

/// Runs a command on the Tokio runtime for its blueprint, which has virtual time if a site is simulated.
fn block_on(
    blueprint: &Path,
    global: &Global,
    command: impl Future<Output = Result<u8, Error>>,
) -> Result<u8, Error> {
    run_on(ops::runtime_for_blueprint(blueprint, &global.inputs)?, command)
}

fn run_on(runtime: Runtime, command: impl Future<Output = Result<u8, Error>>) -> Result<u8, Error> {
    let result = runtime.block_on(command);
    runtime.shutdown_background();
    result
}

/// Loads a blueprint and prints its warnings.
fn load(blueprint: &Path, global: &Global) -> Result<Context, Error> {
    let context = Context::load(blueprint, &global.inputs)?;
    note(&context.warnings);
    Ok(context)
}

/// Parses an argument, reporting a failure as a usage error.
fn parse<T: FromStr<Err: std::error::Error>>(text: &str) -> Result<T, Error> {
    text.parse().map_err(|error| Error::from_error(ErrorClass::Usage, &error))
}
