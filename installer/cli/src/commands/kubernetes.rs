//! `castrum kubeconfig` and `kubectl`.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use castrum_engine::ops::{self, Kubeconfig, KubeconfigOptions};
use castrum_project::error::Error;
use castrum_project::providers::close_ssh_connections;
use castrum_software::helm::{inheritable_file, inherited_path};

use super::shared::{load_quietly, run_on};
use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{note, print, print_json};
use crate::terminal::Terminal;
use crate::view::json::{self, Document};
use crate::view::style::shell_word;

/// The lifetime of the certificate for one run of kubectl, in seconds.
const KUBECTL_TTL: u32 = 3600;

pub async fn kubeconfig(args: &args::Kubeconfig, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let user = args.user.as_deref();
    let server = args.server.as_deref();
    let options = KubeconfigOptions { ttl: args.lifetime()?, server, reuse_server: false };
    let issued = match user {
        Some(user) => Box::pin(ops::issue_user_kubeconfig(&context, user, options)).await?,
        None => ops::issue_kubeconfig(&context, options).await?,
    };
    if let Some(error) = &issued.unreachable {
        note(&format!("warning: {error}\nhint: {}\n", error.hints.join("; ")));
    }
    if args.is_to_stdout() {
        print(&issued.text);
        return Ok(exit::SUCCESS);
    }
    let path =
        ops::save_kubeconfig(&context.project, &issued, user, args.out.as_deref())?.display().to_string();
    if global.output == Format::Table {
        let Kubeconfig { user, expires, server, .. } = &issued;
        note(&format!("wrote a kubeconfig for {user} at {server}; it expires at {expires}\n"));
        print(&format!("export KUBECONFIG={}\n", shell_word(&path)));
    } else {
        let fields = json::WrittenKubeconfig { path, issued: &issued };
        print_json(&Document::Kubeconfig(fields).to_value(), global.output);
    }
    Ok(exit::SUCCESS)
}

/// Replaces this process with kubectl, which thereby gets the terminal and the signals, and sets the exit code.
/// If the API needs a tunnel, kubectl runs as a child instead.
pub fn kubectl(args: &args::Kubectl, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let server = args.server.as_deref();
    let options = KubeconfigOptions { ttl: KUBECTL_TTL, server, reuse_server: true };
    let runtime = ops::runtime_for_provider(None)?;
    let program = runtime.block_on(ops::kubectl_program(&context, &Terminal::new(global)))?;
    let cannot_run = |error: io::Error| Error::other(format!("cannot run `{}`: {error}", program.display()));

    let issued = runtime.block_on(ops::issue_kubeconfig(&context, options))?;
    if issued.unreachable.is_none() {
        runtime.shutdown_background();
        close_ssh_connections();
        let file = inheritable_file(issued.text.as_bytes()).map_err(cannot_run)?;
        return Err(cannot_run(kubectl_command(&program, args, &file).exec()));
    }

    run_on(runtime, async {
        let (issued, _tunnel) = Box::pin(ops::tunneled_kubeconfig(&context, options)).await?;
        let file = inheritable_file(issued.text.as_bytes()).map_err(cannot_run)?;
        let mut command = tokio::process::Command::from(kubectl_command(&program, args, &file));
        let status = command.status().await.map_err(cannot_run)?;
        Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
    })
}

/// The kubeconfig is an anonymous file in memory, so it is gone when kubectl ends.
fn kubectl_command(program: &Path, args: &args::Kubectl, kubeconfig: &File) -> Command {
    let mut command = Command::new(program);
    command.args(&args.arguments).env("KUBECONFIG", inherited_path(kubeconfig));
    // kubectl's plugins and editors have no use for the keyring's passphrase.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("CASTRUM_")) {
        command.env_remove(name);
    }
    command
}
