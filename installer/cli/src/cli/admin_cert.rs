//! `admin-cert`: issues a short-lived client certificate with which a person can use the admin router.

use std::net::SocketAddr;
use std::path::Path;

use castrum_engine::engine::reach;
use castrum_engine::project::write_whole;
use castrum_engine::trust::unix_seconds;
use castrum_model::names::Role;
use castrum_model::trust::node_dns;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_transport::command_line;
use ring::rand::SystemRandom;
use serde::Serialize;
use serde_json::json;

use super::args::{AdminCert, Format, Global};
use super::context::{Context, assumed_lock};
use super::fault::{Fault, code};
use super::output::{self, print, print_json};
use super::run::has_keyring;

/// The stack component that serves the admin router.
const ROUTER: &str = "router";

/// The admin router of one master.
#[derive(Serialize)]
struct Router {
    /// Base URL, with a host that the master's certificate is valid for.
    url: String,
    /// Value for curl's `--resolve`, if the master is reached at a public address that its certificate does not contain.
    resolve: Option<String>,
}

/// `castrum admin-cert`.
pub(super) async fn admin_cert(args: &AdminCert, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let lock = context.existing_lock()?;
    if !has_keyring(&context)? {
        return Err(Fault::new(code::ERROR, "cannot issue a certificate: the cluster's keyring is missing")
            .hint(
                "run `castrum apply` to create the cluster, or `castrum recover` if `.castrum/` was lost",
            ));
    }
    let keyring = context.keyring(&lock.cluster)?.open();
    let keyring = keyring.map_err(|error| Fault::of(code::ERROR, &error).hint(error.remedy()))?;
    let keys = keyring.keys().map_err(|error| Fault::of(code::ERROR, &error))?;
    if !keys.former.is_empty() {
        return Err(Fault::new(
            code::REFUSED,
            "the admin router still uses the CA from before `castrum recover`",
        )
        .hint("run `castrum keys rotate`, then repeat this command"));
    }
    let routers = routers(&context, &lock).await?;
    let issued = keyring.issue_admin(&args.user, args.ttl, unix_seconds(), &SystemRandom::new());
    let issued = issued.map_err(|error| Fault::of(code::ERROR, &error))?;
    let key = save(&args.out.join("admin.key"), &issued.private_key_pem(), 0o600)?;
    let certificate = save(&args.out.join("admin.crt"), &issued.certificate.pem, 0o644)?;
    let ca = save(&args.out.join("ca.crt"), &keys.authorities.concat(), 0o644)?;
    let expires = jiff::Timestamp::from_second(issued.certificate.not_after.cast_signed());
    let expires = expires.map_err(|error| Fault::of(code::ERROR, &error))?;
    let user = &args.user;
    if global.output != Format::Table {
        let serial = &issued.certificate.serial;
        let result = json!({
            "user": user, "serial": serial, "expires": expires,
            "certificate": certificate, "key": key, "ca": ca, "routers": routers,
        });
        print_json(&result, global.output);
        return Ok(code::DONE);
    }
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
    Ok(code::DONE)
}

/// Writes a file atomically and returns its path as text.
fn save(path: &Path, content: &str, mode: u32) -> Result<String, Fault> {
    let name = path.display().to_string();
    write_whole(path, content.as_bytes(), mode).map_err(|error| {
        Fault::new(code::ERROR, format!("cannot write `{name}`: {error}"))
            .hint("choose a writable directory with `--out`")
    })?;
    Ok(name)
}

/// Prints a shell command on standard error.
fn example(title: &str, words: &[&str]) -> Result<(), Fault> {
    let line = command_line(words).map_err(|error| Fault::of(code::ERROR, &error))?;
    output::note(&format!("\n{title}:\n  {line}\n"));
    Ok(())
}

/// The routers of all masters that have an address. Empty if the stack has no router.
async fn routers(context: &Context, lock: &Lock) -> Result<Vec<Router>, Fault> {
    let component = context.stack.components.iter().find(|(name, _)| name.as_str() == ROUTER);
    let Some(port) = component.and_then(|(_, router)| router.ports.first()).map(|port| port.number) else {
        return Ok(Vec::new());
    };
    let sites = context.sites(lock).await?;
    let desired = context.desired(&assumed_lock(context, Some(lock.clone())), &sites)?;
    let observed = Observed { resources: sites.observe().await.seen, ..Observed::default() };
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let masters = masters.filter_map(|(name, node)| reach(name, node, &desired, &observed));
    let routers = masters.map(|master| {
        if master.address == master.peer.address {
            return Router {
                url: format!("https://{}", SocketAddr::new(master.address, port)),
                resolve: None,
            };
        }
        let host = format!("{}:{port}", node_dns(&master.peer.name));
        Router { url: format!("https://{host}"), resolve: Some(format!("{host}:{}", master.address)) }
    });
    Ok(routers.collect())
}
