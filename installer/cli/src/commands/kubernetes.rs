//! `castrum kubeconfig` and `kubectl`.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use castrum_engine::ops::{self, Error, Kubeconfig, KubeconfigOptions};
use castrum_software::helm::{inheritable_file, inherited_path};

use super::{load_quietly, run_on};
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
    let options = KubeconfigOptions { user, ttl: args.ttl, server, reuse_server: false };
    let issued = ops::issue_kubeconfig(&context, options).await?;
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
pub fn kubectl(args: &args::Kubectl, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let server = args.server.as_deref();
    let options = KubeconfigOptions { user: None, ttl: KUBECTL_TTL, server, reuse_server: true };
    let runtime = ops::runtime_for_provider(None)?;
    let program = runtime.block_on(ops::kubectl_program(&context, &Terminal::new(global)))?;
    let issued = run_on(runtime, ops::issue_kubeconfig(&context, options))?;
    if let Some(error) = issued.unreachable {
        return Err(error);
    }
    exec_kubectl(&program, args, &issued.text)
        .map_err(|error| Error::other(format!("cannot run `{}`: {error}", program.display())))
}

/// Returns only on failure. The kubeconfig is an anonymous file in memory, so it is gone when kubectl ends.
fn exec_kubectl(program: &Path, args: &args::Kubectl, kubeconfig: &str) -> io::Result<u8> {
    let file = inheritable_file(kubeconfig.as_bytes())?;
    let mut command = Command::new(program);
    command.args(&args.arguments).env("KUBECONFIG", inherited_path(&file));
    // kubectl's plugins and editors have no use for the keyring's passphrase.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("CASTRUM_")) {
        command.env_remove(name);
    }
    Err(command.exec())
}
