//! Opens backup stores: the bucket of the `backup` section, the one beside the state, a directory, or a master's disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use castrum_backup::recovery::{self, RecoveryFile};
use castrum_backup::storage::{self, Storage};
use castrum_backup::{Keys, Listing, Store, remote};
use castrum_config::blueprint::Blueprint;
use castrum_model::backup::BackupSettings;
use castrum_model::names::{ClusterId, NodeName};
use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_provider::{SecretReader, SecretRef};
use castrum_state::keyring::{BackupKeysFile, PersonalKeys, Unlock};
use castrum_state::store::{Bucket, Project, StateError};
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::access::kube_calls::pipe_backup_command;
use crate::access::node::NodeAccess;

/// How long a master gets to report why it has closed the connection.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Selects a backup store. The default is the bucket of the `backup` section, or else the store beside the state.
#[derive(Debug, Clone, Default)]
pub struct BackupSource {
    pub directory: Option<PathBuf>,
    /// The master whose local snapshots are read.
    pub node: Option<NodeName>,
    /// The cluster whose backups are read instead of this one's.
    pub cluster: Option<ClusterId>,
}

impl BackupSource {
    /// The flag that selects the directory, after a space, for commands in hints.
    pub(crate) fn directory_flag(&self) -> String {
        self.directory.as_ref().map_or_default(|directory| format!(" --from {}", directory.display()))
    }

    pub(crate) async fn storage(&self, context: &Context) -> Result<Arc<dyn Storage>, Error> {
        match (&self.node, &self.directory) {
            (Some(master), _) => master_storage(context, master).await,
            (None, Some(directory)) => Ok(storage::directory(directory)),
            (None, None) => default_storage(context),
        }
    }
}

/// The backups of one cluster in one place.
pub(crate) struct OpenStore {
    pub(crate) store: Store,
    /// The URL in the `backup` section, if the store is that bucket.
    pub(crate) bucket: Option<String>,
    /// The text of the store's keys, if they are those of another cluster.
    pub(crate) foreign_keys: Option<Zeroizing<String>>,
}

impl OpenStore {
    /// Takes the keys from the keyring. Without one, and for another cluster, decrypts those in the store.
    pub(crate) async fn open(context: &Context, source: &BackupSource) -> Result<Self, Error> {
        let storage = source.storage(context).await?;
        let is_default = source.directory.is_none() && source.node.is_none();
        let settings = if is_default { context.blueprint.backup.as_ref() } else { None };
        let bucket = settings.map(|settings| settings.to.clone());

        if let Some(cluster) = &source.cluster {
            let keys = stored_keys(&*storage, cluster, None).await?;
            let store = Store::new(storage, cluster.clone(), Keys::parse(&keys)?);
            return Ok(Self { store, bucket, foreign_keys: Some(keys) });
        }

        let record = context.existing_record()?;
        let store = if context.project.has_keyring()? {
            own_store(&context.project, &record, storage)?
        } else {
            let pinned = context.project.keyring_pin().read()?;
            let keys =
                Keys::parse(&stored_keys(&*storage, &record.pins.cluster_id, pinned.as_deref()).await?)?;
            Store::new(storage, record.pins.cluster_id, keys).fenced(record.state.backup_epoch())
        };
        Ok(Self { store, bucket, foreign_keys: None })
    }
}

/// This cluster's backups in `storage`. The keyring must exist.
pub(crate) fn own_store(
    project: &Project,
    record: &ClusterRecord,
    storage: Arc<dyn Storage>,
) -> Result<Store, Error> {
    let cluster = &record.pins.cluster_id;
    Ok(Store::new(storage, cluster.clone(), own_keys(project, cluster)?).fenced(record.state.backup_epoch()))
}

pub(crate) fn own_keys(project: &Project, cluster: &ClusterId) -> Result<Keys, Error> {
    Ok(Keys::parse(&project.keyring(cluster)?.open()?.seeds().backup_keys())?)
}

/// Sends no request.
pub(crate) fn default_storage(context: &Context) -> Result<Arc<dyn Storage>, Error> {
    if let Some(settings) = &context.blueprint.backup {
        return bucket_storage(&context.secrets, settings);
    }
    project_storage(&context.blueprint, &context.project)
}

/// The store beside the project's state.
pub(crate) fn project_storage(blueprint: &Blueprint, project: &Project) -> Result<Arc<dyn Storage>, Error> {
    let Some(state) = &blueprint.state else {
        return Ok(storage::directory(&project.backup_dir()));
    };

    Ok(Bucket::backup_storage(state).map_err(StateError::from)?)
}

/// Names one of a cluster's files in messages.
pub(crate) fn path_in(storage: &dyn Storage, cluster: &ClusterId, file: RecoveryFile) -> PathBuf {
    format!("{}/{}", storage.location(), file.key(cluster)).into()
}

fn bucket_storage(secrets: &SecretReader, settings: &BackupSettings) -> Result<Arc<dyn Storage>, Error> {
    let reference = SecretRef::try_from(settings.credentials.clone())
        .map_err(|error| Error::new(ErrorClass::InvalidBlueprint, error.to_string()))?;
    let credential = secrets.read(&reference).map_err(|failure| {
        let message = format!("this machine has no credential for the backup bucket `{}`", settings.to);
        Error { class: ErrorClass::Preflight, ..Error::from(failure).context(message) }
    })?;
    Ok(storage::bucket(settings, credential.expose())?)
}

async fn master_storage(context: &Context, master: &NodeName) -> Result<Arc<dyn Storage>, Error> {
    let access = NodeAccess::observe(context).await?;
    if context.stack.kubernetes().is_none() || access.desired.masters().all(|(name, _)| name != master) {
        return Err(Error::usage(format!("{master} keeps no snapshots"))
            .hint("name a master of a cluster with the Kubernetes stack"));
    }

    let session = access.session(master).await?;
    // The command, and with it the task, ends when the storage is dropped.
    let (stream, relay) = pipe_backup_command(session, master.clone(), "serve-local");
    let relay = tokio::spawn(relay);
    let connect = async {
        let storage = remote::connect(stream, format!("{master}:/var/lib/castrum/backups")).await?;
        // The handshake does not wait for the peer.
        storage.directories().await?;
        Ok::<_, Error>(storage)
    };

    let connected = connect.await;
    if connected.is_err()
        && let Ok(exit) = timeout(EXIT_TIMEOUT, relay).await
    {
        exit.with_class(ErrorClass::Other)??;
    }
    connected
}

/// `pinned` is the `keyring_key` of the cluster's lock file.
async fn stored_keys(
    storage: &dyn Storage,
    cluster: &ClusterId,
    pinned: Option<&str>,
) -> Result<Zeroizing<String>, Error> {
    let path = path_in(storage, cluster, RecoveryFile::Keys);
    let Some(bytes) = recovery::read(storage, cluster, RecoveryFile::Keys).await? else {
        let text =
            format!("there is no readable backup of the cluster {cluster}: `{}` is missing", path.display());
        return Err(Error::refused(text).hint("check the cluster's ID, and `backup.to` or `--from`"));
    };

    let env = |name: &str| std::env::var_os(name);
    let unlocks = Unlock::for_backups(cluster, &env)?;
    let personal = PersonalKeys::from_env(cluster, &env);
    let decrypt = |bytes: &[u8]| BackupKeysFile::open(&path, bytes)?.decrypt(&unlocks, &personal, pinned);
    match decrypt(&bytes) {
        Ok(keys) => Ok(keys),
        Err(error) => {
            let copies = recovery::read_former(storage, cluster, RecoveryFile::Keys).await?;
            Ok(copies.iter().find_map(|copy| decrypt(copy).ok()).ok_or(error)?)
        }
    }
}

/// The bucket of the `backup` section, or else the store beside the project's state.
pub(crate) async fn default_store(context: &Context) -> Result<OpenStore, Error> {
    OpenStore::open(context, &BackupSource::default()).await
}

/// The backups in the default store, and its location.
pub(crate) async fn list_default_store(context: &Context) -> Result<(Listing, String), Error> {
    let store = default_store(context).await?.store;
    Ok((store.list().await?, store.location().to_owned()))
}
