//! `castrum keys`.

use castrum_engine::ops::{self, AdminCert, AdminCertOptions};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_transport::command_line;

use super::apply::summarize;
use super::recovery_code;
use super::shared::{load, load_quietly};
use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{note, note_summary, print, print_json, print_result, print_view};
use crate::terminal::Terminal;
use crate::view::json::Document;
use crate::view::keys::{keys_json, keys_text};

pub async fn keys(args: &args::Keys, global: &Global) -> Result<u8, Error> {
    match args {
        args::Keys::AdminCert(args) => admin_cert(args, global).await,
        args::Keys::List => list(&load_quietly(global)?, global).await,
        args::Keys::RecoveryCode { enter: true } => recovery_code::enter(&load_quietly(global)?, global),
        args::Keys::RecoveryCode { enter: false } => recovery_code::show(&load_quietly(global)?, global),
        args::Keys::Rotate(approval) => {
            let context = load(global)?;
            let result = ops::rotate_keys(&context, &Terminal::approving_plan(global, *approval)).await?;
            Ok(summarize(context.platform(), &result, global))
        }
        args::Keys::Reseal(approval) => {
            ops::reseal_keyring(&load_quietly(global)?, &Terminal::approving(global, *approval)).await?;
            note_summary("re-encrypted the keyring\n", global);
            print_result(true, global);
            Ok(exit::SUCCESS)
        }
    }
}

async fn list(context: &Context, global: &Global) -> Result<u8, Error> {
    let list = ops::list_keys(context, &Terminal::new(global)).await?;
    let now = list.preview.clock.now();
    print_view(global, now, |opts| keys_text(&list, opts), || keys_json(&list, now));
    Ok(exit::SUCCESS)
}

async fn admin_cert(args: &args::AdminCert, global: &Global) -> Result<u8, Error> {
    let options = AdminCertOptions { user: &args.user, ttl: args.ttl, directory: &args.out };
    let issued = ops::issue_admin_cert(&load_quietly(global)?, options).await?;
    if global.output != Format::Table {
        print_json(&Document::AdminCert(&issued).to_value(), global.output);
        return Ok(exit::SUCCESS);
    }
    let AdminCert { user, expires, certificate, key, ca, routers, .. } = issued;

    print(&format!(
        "user         {user}\nexpires      {expires}\ncertificate  {certificate}\nkey          {key}\nca           {ca}\n"
    ));
    if let Some(router) = routers.first() {
        let url = format!("{}/health", router.url);
        let mut curl = vec!["curl", "--cacert", &ca, "--cert", &certificate, "--key", &key];
        curl.extend(router.resolve.iter().flat_map(|resolve| ["--resolve", resolve]));
        curl.push(&url);
        example("Call the admin router", &curl)?;
    }
    let bundle = args.out.join("admin.p12").display().to_string();
    let export = ["openssl", "pkcs12", "-export", "-in", &certificate, "-inkey", &key, "-out", &bundle];
    example("For a browser, import the CA and the file that this command creates", &export)?;
    Ok(exit::SUCCESS)
}

/// Prints a shell command on standard error.
fn example(title: &str, words: &[&str]) -> Result<(), Error> {
    let line = command_line(words).with_class(ErrorClass::Other)?;
    note(&format!("\n{title}:\n  {line}\n"));
    Ok(())
}
