//! Runs restic on a node, and serves it one repository through the SSH session.

mod server;

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use castrum_config::stack::CommandKind;
use castrum_kube_api::requests::{ResticAction, ResticRequest};
use castrum_model::names::{ComponentName, NodeName};
use castrum_model::restic::ResticSnapshot;
use castrum_model::units::bytes;
use castrum_state::backup::Repository;
use castrum_transport::{Session, Stdin};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio::time::sleep;
use zeroize::Zeroizing;

use crate::access::master_command::render;
use crate::access::node::NodeAccess;
use crate::error::{Error, ErrorClass, WithClass as _};
use crate::notifier::Notifier;
use crate::project::context::Context;
use crate::project::stack_features::implementing_component;
use crate::script::{ScriptError, ScriptRunner};
use server::{Permission, Server, WINDOW_BYTES};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// A repository with its password.
pub(super) struct UnlockedRepository {
    pub files: Arc<Repository>,
    pub password: Zeroizing<String>,
    /// Names the repository's data in progress messages.
    pub label: String,
}

pub(super) struct ResticOutcome {
    /// The result of a backup.
    pub snapshot: Option<ResticSnapshot>,
    pub added_bytes: u64,
}

pub(super) struct Restic<'a> {
    notifier: &'a dyn Notifier,
    pub component: &'a ComponentName,
    pub access: NodeAccess<'a>,
    sessions: Mutex<BTreeMap<NodeName, Session>>,
}

impl<'a> Restic<'a> {
    pub(super) async fn new(context: &'a Context, notifier: &'a dyn Notifier) -> Result<Self, Error> {
        let component = implementing_component(&context.stack, CommandKind::RunRestic)?;
        let access = NodeAccess::observe(context).await?.with_departing_nodes();
        Ok(Self { notifier, component, access, sessions: Mutex::default() })
    }

    /// A reachable master. Only masters check and prune repositories, because a node could be compromised by its pods.
    pub(super) async fn master(&self) -> Result<NodeName, Error> {
        let mut sessions = self.sessions.lock().await;
        if let Some((name, _)) = self.access.desired.masters().find(|(name, _)| sessions.contains_key(*name))
        {
            return Ok(name.clone());
        }
        let (name, session) = self.access.any_master().await?;
        sessions.insert(name.clone(), session);
        Ok(name.clone())
    }

    async fn session(&self, node: &NodeName) -> Result<Session, Error> {
        let mut sessions = self.sessions.lock().await;
        if let Some(session) = sessions.get(node).filter(|session| !session.is_closed()) {
            return Ok(session.clone());
        }
        let session = self.access.session(node).await?;
        sessions.insert(node.clone(), session.clone());
        Ok(session)
    }

    /// Cancel-safe: the node stops restic when the session's channel closes.
    pub(super) async fn run(
        &self,
        node: &NodeName,
        repository: &UnlockedRepository,
        action: ResticAction,
    ) -> Result<ResticOutcome, Error> {
        let permission = match action {
            ResticAction::Init | ResticAction::BackUp { .. } => Permission::Append,
            ResticAction::Prune => Permission::Delete,
            _ => Permission::Read,
        };
        let server = Arc::new(Server::new(Arc::clone(&repository.files), permission));
        let request = ResticRequest { password: repository.password.to_string(), action };
        let request = serde_json::to_string(&request).with_class(ErrorClass::Other)? + "\n";

        // Unread output would block the whole SSH session, so the buffer holds all that HTTP/2 lets restic send.
        let (server_end, node_end) = tokio::io::duplex(2 * WINDOW_BYTES as usize);
        let (responses, mut requests) = tokio::io::split(node_end);
        let runner =
            ScriptRunner { session: Box::pin(self.session(node)).await?, node, component: self.component };
        let script = render(&self.access, &runner, CommandKind::RunRestic)?;
        let stdin = Stdin::reader(Cursor::new(request).chain(responses));
        let mut output = runner.start(CommandKind::RunRestic.as_str(), &script, &[], "", stdin).await?;

        let relay = async {
            while let Some(chunk) = output.next().await? {
                // If the server has ended, restic reports that.
                let _ = requests.write_all(&chunk).await;
            }
            Ok(())
        };
        let report_progress = async {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                self.notifier.note(&format!(
                    "{}: {} transferred\n",
                    repository.label,
                    bytes(server.transferred_bytes())
                ));
            }
        };
        tokio::select! {
            relayed = relay => relayed.map_err(describe_failure)?,
            // Restic would retry for 15 minutes, and the store's client has already done so.
            error = Arc::clone(&server).serve_until_store_fails(server_end) => return Err(error.into()),
            never = report_progress => never,
        }

        let result = output.last_stderr_line().unwrap_or_default();
        let snapshot = serde_json::from_str(&result).with_class(ErrorClass::Platform)?;
        Ok(ResticOutcome { snapshot, added_bytes: server.added_bytes() })
    }
}

/// The component has no log to refer to.
fn describe_failure(error: ScriptError) -> Error {
    match error {
        ScriptError::Failed { node, stderr, .. } => Error::other(format!("{node}: {stderr}")),
        other => other.into(),
    }
}
