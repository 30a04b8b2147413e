//! The service: who this node is, then everything that runs beside each other on one thread.

use std::future::Future;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::manifest::SignedManifest;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::actions::{Actor, facts};
use crate::api::{self, ApiError, Context};
use crate::converge::{Converger, Peers, first_status};
use crate::error::chain;
use crate::host::files::FileError;
use crate::host::net::bind_any;
use crate::host::systemd::Systemd;
use crate::identity::join::until_admitted;
use crate::identity::{Identity, IdentityError, Tls};
use crate::paths::Paths;
use crate::self_update::trial::{self, Succession};
use crate::state_file::{StateFile, StateFileError};

/// Why the agent cannot run.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// It does not know who it is.
    #[error("find out who this node is")]
    Identity(#[from] IdentityError),
    /// Half-done things could not be swept away.
    #[error("tidy up")]
    Tidy(#[from] FileError),
    /// What it remembers cannot be used.
    #[error("remember")]
    Ledger(#[from] StateFileError),
    /// What came of the agent before it cannot be told.
    #[error("find out which agent this is")]
    Succession(#[source] FileError),
    /// Its API cannot be served.
    #[error("prepare the API")]
    Api(#[from] ApiError),
    /// The port of its API is taken.
    #[error("listen on port {port}")]
    Listen {
        /// The port.
        port: u16,
        /// What the system said.
        source: io::Error,
    },
    /// The system refuses what every program needs.
    #[error("start the runtime")]
    Runtime(#[source] io::Error),
}

/// Runs the agent until it is told to end. What it started goes on then.
pub fn run(paths: &Paths) -> Result<(), ServiceError> {
    let level = std::env::var("CASTRUM_LOG").ok().and_then(|level| level.parse().ok());
    tracing_subscriber::fmt()
        .with_max_level(level.unwrap_or(tracing::Level::INFO))
        .with_writer(io::stderr)
        .with_ansi(false)
        .without_time()
        .with_target(false)
        .init();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .thread_keep_alive(Duration::from_millis(100))
        .build()
        .map_err(ServiceError::Runtime)?;
    runtime.block_on(serve(paths))
}

async fn serve(paths: &Paths) -> Result<(), ServiceError> {
    let stop = ended_by_signal().map_err(ServiceError::Runtime)?;
    let mut stop = std::pin::pin!(stop);
    let identity = Identity::load(paths.root())?;
    tracing::info!(node = %identity.node, cluster = %identity.cluster, "this node");
    facts::tidy(paths)?;
    let succession = Succession::open(paths).map_err(ServiceError::Succession)?;
    if !succession.is_on_trial() {
        tell_ready();
    }
    let tls = tokio::select! {
        tls = until_admitted(&identity) => tls?,
        () = &mut stop => return Ok(()),
    };
    converge(paths, identity, tls, succession, stop).await
}

async fn converge(
    paths: &Paths,
    identity: Arc<Identity>,
    tls: Tls,
    succession: Succession,
    stop: impl Future<Output = ()>,
) -> Result<(), ServiceError> {
    let machine = StateFile::open(&paths.ledger(), &identity)?;
    let (say, said) = watch::channel(first_status(&identity, paths, &succession));
    // The newest manifest is asked for at each start, also if it is held: it says which agent shall run.
    let (offer, offered) = watch::channel(None);
    let (accept, accepted) = watch::channel(None);
    let peers = Arc::new(Peers::new(tls.clone(), accepted));
    let context = Context::new(Arc::clone(&identity), tls.clone(), peers, said)?;
    let port = identity.api_port;
    let listener =
        bind_any(port, TcpListener::bind).await.map_err(|source| ServiceError::Listen { port, source })?;
    let systemd = Systemd::default();
    let actor = Actor { paths: paths.clone(), context: Arc::clone(&context), tls, systemd: systemd.clone() };
    tokio::spawn(systemd.run());
    tokio::spawn(api::serve(Arc::clone(&context), listener));
    let trial = succession.is_on_trial().then(|| paths.clone());
    tokio::spawn(come_up(Arc::clone(&context), trial, offer));
    tokio::spawn(api::report(context));
    Converger::new(Arc::new(actor), machine, succession, say, accept).run(offered, stop).await;
    tracing::info!("ended; what runs on this node goes on");
    Ok(())
}

/// Follows what the masters say. An agent on trial first shows that it is heard: what only it understands is not taken up
/// before.
async fn come_up(context: Arc<Context>, trial: Option<Paths>, offer: watch::Sender<Option<SignedManifest>>) {
    if let Some(paths) = trial {
        context.is_heard().await;
        api::answers(&context).await;
        if let Err(error) = trial::pass(&paths) {
            tracing::error!(error = chain(&error), "cannot end the trial of this agent");
            return;
        }
        tracing::info!("this agent has come up in the place of the one before it");
        tell_ready();
    }
    api::follow(context, offer).await;
}

fn ended_by_signal() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Tells a service manager that waits for it (`Type=notify`) that the agent is ready.
fn tell_ready() {
    let Ok(path) = std::env::var("NOTIFY_SOCKET") else { return };
    let told = UnixDatagram::unbound().and_then(|socket| match path.strip_prefix('@') {
        Some(name) => {
            use std::os::linux::net::SocketAddrExt as _;
            let address = std::os::unix::net::SocketAddr::from_abstract_name(name)?;
            socket.send_to_addr(b"READY=1", &address)
        }
        None => socket.send_to(b"READY=1", &path),
    });
    if let Err(error) = told {
        tracing::warn!(%error, "cannot tell the service manager that the agent is ready");
    }
}
