//! Decides, as root, whether the local member may start with its data. Only peers that have quorum without it are believed.
//!
//! ```text
//! damaged: remove itself ──▶ add itself as a learner ─┬─▶ set the data aside ──▶ start ──▶ promotion
//! removed: wait until `apply` adds it as a learner ───┘
//! ```
//!
//! Each step follows from the peers' member list and the files in [`STATE`], so it may be interrupted anywhere.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_runtime::files::{read, replace_file, unless_missing};
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::tls::TlsFiles;
use futures_util::future::join_all;
use itertools::Itertools as _;
use serde::Deserialize;
use tokio::time::sleep;

use super::client::{Etcd, Member, Membership};

const DATA: &str = "/var/lib/castrum/etcd/member";
/// Exists once the member has served with its data.
const INITIALIZED: &str = "/var/lib/castrum/etcd.initialized";
/// Only root writes here. A restore deletes the directory.
const STATE: &str = "/var/lib/castrum/etcd-state";
/// The units of `etcd` and `etcd-maintenance` create this file.
const DAMAGED: &str = "/var/lib/castrum/etcd-state/damaged";
/// The ID of the cluster from which the member has removed itself, until it votes again.
const REBUILDING: &str = "/var/lib/castrum/etcd-state/rebuilding";
/// The ID of the cluster in which the member has last served.
const SERVED_IN: &str = "/var/lib/castrum/etcd-state/served-in";
/// The address of the peer that has reported this master's removal.
const REMOVED_BY: &str = "/var/lib/castrum/etcd-state/removed-by";
/// The ID of the member for which the data directory was last emptied.
const JOINED_AS: &str = "/var/lib/castrum/etcd-state/joined-as";
/// Overrides `initial.env`.
const JOIN_ENV: &str = "/var/lib/castrum/etcd-state/join.env";

const RETRY: Duration = Duration::from_secs(1);
const PROMOTION_ATTEMPTS: u32 = 30;
const REMOVED: &str =
    "this master was removed from etcd, and does not serve its old data; run `castrum apply` to add it again";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    name: String,
    address: IpAddr,
    is_leaving: bool,
    /// The masters that the cluster's state lists as members.
    masters: Vec<IpAddr>,
}

/// The member list that a peer with quorum has reported.
struct View {
    peer: IpAddr,
    list: Membership,
}

enum Verdict {
    Start,
    Wait(String),
    NoData,
}

impl Config {
    fn read(path: &Path) -> Result<Self> {
        Ok(serde_json::from_slice(&read(path)?)?)
    }

    /// The view that gives this master the fewest rights, because removed masters can have a quorum of their own. A removal
    /// stands until the peer that has reported it says otherwise.
    async fn ask_peers(&self, etcd: &Etcd) -> Option<View> {
        let peers = self.removed_by().map_or_else(|| self.masters.clone(), |peer| vec![peer]);
        let ask = |peer| async move {
            let list = etcd.at(peer).agreed_membership().await.ok()?;
            Some(View { peer, list })
        };

        let views = join_all(peers.into_iter().filter(|peer| *peer != self.address).map(ask)).await;
        views.into_iter().flatten().min_by_key(|view| view.list.at(self.address).map(|own| !own.is_learner))
    }

    fn removed_by(&self) -> Option<IpAddr> {
        self.masters.iter().copied().find(|peer| has_content(REMOVED_BY, &peer.to_string()))
    }

    fn no_quorum_hint(&self) -> &'static str {
        if self.masters.len() > 1 {
            "the other masters have no quorum to rebuild it from; bring them back, or run `castrum etcd recover`"
        } else {
            "find a backup with `castrum backup list`, and run `castrum backup restore`"
        }
    }
}

/// Returns once etcd may start. A wait is no error, because `apply` gives up on a unit that keeps failing.
pub async fn prepare(tls: &TlsFiles, config: &Path) -> Result<()> {
    if is_bootstrapping() {
        return Ok(());
    }

    let mut logged = String::new();
    loop {
        // The masters and the certificate can change during a long wait.
        let config = Config::read(config)?;
        let etcd = Etcd::local(tls.client()?);

        let reason = match advance(&etcd, &config).await {
            Ok(Verdict::Start) => return Ok(()),
            Ok(Verdict::NoData) => {
                bail!("etcd has lost its data on this master: {}", config.no_quorum_hint())
            }
            Ok(Verdict::Wait(reason)) => reason,
            Err(error) => describe(&error),
        };
        if reason != logged {
            tracing::warn!("{reason}");
            logged = reason;
        }
        sleep(RETRY).await;
    }
}

/// Whether this is the first start of an initial member. Its peers wait for it, so asking them would only time out.
fn is_bootstrapping() -> bool {
    let has_started_before = [DATA, INITIALIZED, STATE].iter().any(|path| Path::new(path).exists());
    !has_started_before && std::env::var("ETCD_INITIAL_CLUSTER_STATE").is_ok_and(|state| state == "new")
}

async fn advance(etcd: &Etcd, config: &Config) -> Result<Verdict> {
    let Some(View { peer, list }) = config.ask_peers(etcd).await else {
        return Ok(decide_alone(config));
    };
    let may_rebuild = !config.is_leaving && config.masters.contains(&config.address);

    let Some(own) = list.at(config.address) else {
        if may_rebuild && has_content(REBUILDING, &list.header.cluster_id) {
            etcd.at(peer).add_learner(config.address).await?;
            return Ok(Verdict::Wait("joining etcd as a new member".to_owned()));
        }
        write(REMOVED_BY, &peer.to_string())?;
        return Ok(Verdict::Wait(REMOVED.to_owned()));
    };

    // A member gets its name when it first starts.
    let is_new = own.is_learner && own.name.is_empty();
    if is_new {
        write(JOIN_ENV, &join_environment(&config.name, own, &list)?)?;
    }

    if is_new && !has_content(JOINED_AS, &own.id) {
        set_data_aside(&own.id)?;
    } else if has_lost_data() || Path::new(DAMAGED).exists() {
        ensure!(may_rebuild, REMOVED);

        // The restore that is still due on this master needs the member ID that a rebuild would remove.
        let are_peers_restored = fs::read_to_string(SERVED_IN).is_ok_and(|id| id != list.header.cluster_id);
        ensure!(
            !are_peers_restored,
            "the other masters were restored; run `castrum apply` to restore this one"
        );

        // Under its old ID, an empty member would have forgotten its votes.
        write(REBUILDING, &list.header.cluster_id)?;
        etcd.at(peer).remove(&own.id).await?;
        return Ok(Verdict::Wait("etcd's data is damaged; rebuilding it from the other masters".to_owned()));
    }

    remove(REMOVED_BY)?;
    Ok(Verdict::Start)
}

/// Without a quorum of peers, even doubtful data is tried, because the peers may need this member's vote.
fn decide_alone(config: &Config) -> Verdict {
    if config.removed_by().is_some() || !config.masters.contains(&config.address) {
        return Verdict::Wait(REMOVED.to_owned());
    }
    if has_lost_data() {
        return Verdict::NoData;
    }

    if Path::new(DAMAGED).exists() {
        tracing::error!("etcd's data is damaged on this master: {}", config.no_quorum_hint());
    }
    Verdict::Start
}

/// Without its write-ahead log, etcd would form a new, empty cluster.
fn has_lost_data() -> bool {
    let mut files = fs::read_dir(Path::new(DATA).join("member/wal")).into_iter().flatten().flatten();
    Path::new(INITIALIZED).exists()
        && !files.any(|file| file.path().extension().is_some_and(|kind| kind == "wal"))
}

/// etcd matches the other members by URL, so their IDs serve as names.
fn join_environment(name: &str, own: &Member, list: &Membership) -> Result<String> {
    let entry = |member: &Member| {
        let name = if member.id == own.id { name } else { member.id.as_str() };
        member.peer_urls.iter().map(|url| format!("{name}={url}")).join(",")
    };
    let cluster = list.members.iter().map(entry).join(",");

    ensure!(!cluster.contains(char::is_whitespace), "a peer has sent an invalid member list");
    Ok(format!("ETCD_INITIAL_CLUSTER={cluster}\nETCD_INITIAL_CLUSTER_STATE=existing\n"))
}

/// Keeps only the last damaged copy, so that a failing disk does not fill up. A removed master's data can have writes that
/// exist nowhere else, and is never deleted.
fn set_data_aside(new_id: &str) -> Result<()> {
    let data = Path::new(DATA);
    if data.exists() {
        let is_damaged = Path::new(REBUILDING).exists();
        let name =
            if is_damaged { "damaged".to_owned() } else { format!("replaced-{:x}", new_id.parse::<u64>()?) };
        let aside = data.with_file_name(name);
        if is_damaged && aside.exists() {
            fs::remove_dir_all(&aside).with_context(|| format!("failed to delete {}", aside.display()))?;
        }

        fs::rename(data, &aside).with_context(|| format!("failed to move {DATA}"))?;
        File::open(aside.join(".."))?.sync_all()?;
        tracing::info!("moved the old data to {}", aside.display());
    }

    remove(INITIALIZED)?;
    remove(SERVED_IN)?;
    remove(DAMAGED)?;
    write(JOINED_AS, new_id)
}

/// Promotes a member that has rebuilt itself. Fails if it does not catch up in time; the next start continues.
pub async fn finish(etcd: &Etcd, config: &Path) -> Result<()> {
    remove(DAMAGED)?;

    // An expired certificate or a full disk must not stop a member that has started.
    if let Err(error) = etcd.status().await.and_then(|status| write(SERVED_IN, &status.header.cluster_id)) {
        tracing::warn!("failed to record the ID of the etcd cluster: {error:#}");
    }
    if !Path::new(REBUILDING).exists() {
        return Ok(());
    }

    let config = Config::read(config)?;
    for _ in 0..PROMOTION_ATTEMPTS {
        if let Some(View { peer, list }) = config.ask_peers(etcd).await
            && let Some(own) = list.at(config.address)
            && (!own.is_learner || etcd.at(peer).promote(&own.id).await.is_ok())
        {
            return remove(REBUILDING);
        }
        sleep(RETRY).await;
    }
    bail!("the rebuilt member has not caught up with the other masters yet")
}

fn has_content(path: &str, text: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|content| content == text)
}

fn write(path: &str, text: &str) -> Result<()> {
    if has_content(path, text) {
        return Ok(());
    }

    fs::create_dir_all(STATE).with_context(|| format!("failed to create {STATE}"))?;
    replace_file(Path::new(path), text)
}

fn remove(path: &str) -> Result<()> {
    unless_missing(fs::remove_file(path)).map(drop).with_context(|| format!("failed to delete {path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_renders_the_config_of_a_member() {
        let config: Config =
            serde_json::from_str(&crate::rendered::live_file("etcd", "member.json")).unwrap();
        assert_eq!(config.name, "masters-1");
        assert_eq!(config.masters, [config.address]);
        assert!(!config.is_leaving);
    }
}
