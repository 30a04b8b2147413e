//! The calls to `castrum-kube` on a master. They use SSH, because they need the master's files and keys.
//!
//! A plan makes some of them before the masters are upgraded, so each must also work with the previous release.

use castrum_backup::remote::WINDOW_BYTES;
use castrum_config::stack::KubernetesComponent;
use castrum_kube_api::logs::{LogList, LogQuery};
use castrum_kube_api::requests::StorageQuery;
use castrum_model::manifest::ACTIVE_DIR;
use castrum_model::names::NodeName;
use castrum_model::secrets::SECRETS_DIR;
use castrum_model::volumes::StorageReport;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_reconcile::script::ScriptRunner;
use castrum_state::text::clean;
use castrum_transport::{Chunk, Session, Stdin, command_line};
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWriteExt as _, DuplexStream};

pub(super) async fn inspect_volumes(
    session: Session,
    node: &NodeName,
    query: &StorageQuery,
) -> Result<StorageReport, Error> {
    let component = &KubernetesComponent::VolumeProvisioner.name();
    let directory = format!("{ACTIVE_DIR}/{component}");
    let kubeconfig = format!("{directory}/config/kubeconfig");
    let command = command_line(&[
        castrum_kube(),
        "inspect-volumes".to_owned(),
        format!("--ca={directory}/{SECRETS_DIR}/volumes-ca.crt"),
        format!("--identity={directory}/{SECRETS_DIR}/inspector.pem"),
    ])
    .with_class(ErrorClass::Other)?;

    let query = serde_json::to_string(query).with_class(ErrorClass::Other)?;
    let master = ScriptRunner { session, node, component };
    parse(&master.run("inspect", &command, &[("KUBECONFIG", &kubeconfig)], query.as_str().into()).await?)
}

/// Reads the files, so it needs neither the API nor a running log server.
pub(super) async fn search_logs(
    session: Session,
    node: &NodeName,
    query: &LogQuery,
) -> Result<LogList, Error> {
    let component = &KubernetesComponent::LogServer.name();
    let command = format!("exec nice {} logs search", castrum_kube());
    let query = serde_json::to_string(query).with_class(ErrorClass::Other)?;
    let master = ScriptRunner { session, node, component };
    parse(&master.run("search", &command, &[], query.as_str().into()).await?)
}

/// Returns a stream to the standard input and output of `castrum-kube backup SUBCOMMAND`, and the future that runs the
/// command. There is no idle timeout, because a job may wait for others.
pub(crate) fn pipe_backup_command(
    session: Session,
    master: NodeName,
    subcommand: &'static str,
) -> (DuplexStream, BoxFuture<'static, Result<(), Error>>) {
    // Unread output would block the whole SSH session, so the buffer holds all that the protocol lets the master send.
    let (local_end, master_end) = tokio::io::duplex(2 * WINDOW_BYTES as usize);
    let (stdin, mut stdout) = tokio::io::split(master_end);

    let relay = async move {
        let command = format!("exec {} backup {subcommand}", castrum_kube());
        let command = session.as_root(&command).with_class(ErrorClass::Other)?;
        let started = session.exec_streaming(&command, Stdin::reader(stdin)).await;
        let mut output = started.with_class(ErrorClass::Other)?;

        let mut stderr = String::new();
        while let Some(chunk) = output.next().await.with_class(ErrorClass::Other)? {
            match chunk {
                Chunk::Stdout(bytes) => {
                    if stdout.write_all(&bytes).await.is_err() {
                        break;
                    }
                }
                Chunk::Stderr(bytes) => {
                    stderr = clean(&format!("{stderr} {}", String::from_utf8_lossy(&bytes)));
                }
                Chunk::Exit(status) if status.is_success() => {}
                Chunk::Exit(status) => {
                    let text =
                        format!("`castrum-kube backup {subcommand}` failed on {master} ({status}):{stderr}");
                    return Err(Error::new(ErrorClass::Platform, text));
                }
            }
        }
        Ok(())
    };
    (local_end, Box::pin(relay))
}

fn castrum_kube() -> String {
    format!("{ACTIVE_DIR}/{}/store/bin/castrum-kube", KubernetesComponent::CastrumKube)
}

fn parse<T: DeserializeOwned>(response: &str) -> Result<T, Error> {
    serde_json::from_str(response)
        .map_err(|error| outdated(format!("cannot read the response of castrum-kube: {error}")))
}

pub(super) fn outdated(message: String) -> Error {
    Error::new(ErrorClass::Platform, message)
        .hint("run `castrum apply`, so that the masters run this version of Castrum")
}
