//! Calls etcd through its JSON gateway (<https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/>), which writes 64-bit
//! integers as strings and omits default values.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::join_all;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(10);
/// A member without quorum does not answer a linearizable request, and the start of its peers waits this long.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// For the calls that read or rewrite the whole database.
const LONG_TIMEOUT: Duration = Duration::from_mins(2);
/// The gRPC status with which etcd refuses a revision that is already compacted.
const OUT_OF_RANGE: u32 = 11;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Member {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

/// The member list, as one member reports it.
#[derive(Debug, Deserialize)]
pub struct Membership {
    pub header: Header,
    pub members: Vec<Member>,
}

impl Membership {
    pub fn at(&self, address: IpAddr) -> Option<&Member> {
        self.members.iter().find(|member| member.peer_urls.contains(&peer_url(address)))
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }
}

/// A checksum of the keys and values, with their history since `compact_revision`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Hash {
    #[serde(rename = "hash")]
    pub value: u32,
    pub compact_revision: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub header: Header,
    pub version: String,
    /// The leader's member ID; empty if there is no leader.
    pub leader: String,
    /// The size of the database file in bytes, which is what the quota limits.
    #[serde(deserialize_with = "integer")]
    pub db_size: u64,
    #[serde(deserialize_with = "integer")]
    pub db_size_in_use: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Header {
    pub cluster_id: String,
    pub member_id: String,
    pub revision: String,
}

#[derive(Debug, Deserialize)]
pub struct Alarm {
    #[serde(rename = "memberID", default)]
    pub member_id: String,
    /// `NOSPACE` or `CORRUPT`.
    pub alarm: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AlarmList {
    alarms: Vec<Alarm>,
}

#[derive(Debug, Deserialize, thiserror::Error)]
#[error("{message}")]
struct Refusal {
    code: u32,
    message: String,
}

fn integer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

pub fn peer_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, 2380))
}

fn client_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, 2379))
}

/// A client for one member.
pub struct Etcd {
    http: reqwest::Client,
    url: String,
}

impl Etcd {
    pub fn local(http: reqwest::Client) -> Self {
        Self { http, url: client_url(Ipv4Addr::LOCALHOST.into()) }
    }

    pub fn at(&self, address: IpAddr) -> Self {
        Self { http: self.http.clone(), url: client_url(address) }
    }

    /// `None` for a member that has never started.
    pub fn of(&self, member: &Member) -> Option<Self> {
        Some(Self { http: self.http.clone(), url: member.client_urls.first()?.clone() })
    }

    pub async fn hash(&self, revision: u64) -> Result<Hash> {
        self.call("maintenance/hashkv", json!({ "revision": revision }), LONG_TIMEOUT).await
    }

    pub async fn status(&self) -> Result<Status> {
        self.call("maintenance/status", json!({}), TIMEOUT).await
    }

    /// Whether `member` responds and has a leader.
    pub async fn is_available(&self, member: &Member) -> bool {
        let Some(peer) = self.of(member) else { return false };
        peer.status().await.is_ok_and(|status| !status.leader.is_empty())
    }

    /// The number of members. `None` unless each of them votes and is available.
    pub async fn available_voters(&self) -> Option<usize> {
        let members = self.members().await.ok()?;
        let available = join_all(members.iter().map(|member| self.is_available(member))).await;
        let is_whole = !available.contains(&false) && !members.iter().any(|member| member.is_learner);
        is_whole.then_some(members.len())
    }

    pub async fn members(&self) -> Result<Vec<Member>> {
        Ok(self.membership().await?.members)
    }

    pub async fn membership(&self) -> Result<Membership> {
        self.call("cluster/member/list", json!({ "linearizable": false }), LIST_TIMEOUT).await
    }

    /// Fails unless the member has quorum.
    pub async fn agreed_membership(&self) -> Result<Membership> {
        self.call("cluster/member/list", json!({ "linearizable": true }), LIST_TIMEOUT).await
    }

    pub async fn add_learner(&self, address: IpAddr) -> Result<()> {
        let learner = json!({ "peerURLs": [peer_url(address)], "isLearner": true });
        self.send("cluster/member/add", learner).await
    }

    pub async fn promote(&self, id: &str) -> Result<()> {
        self.send("cluster/member/promote", json!({ "ID": id })).await
    }

    pub async fn remove(&self, id: &str) -> Result<()> {
        self.send("cluster/member/remove", json!({ "ID": id })).await
    }

    pub async fn transfer_leadership(&self, target_id: &str) -> Result<()> {
        self.send("maintenance/transfer-leadership", json!({ "targetID": target_id })).await
    }

    pub async fn alarms(&self) -> Result<Vec<Alarm>> {
        let list: AlarmList = self.call("maintenance/alarm", json!({ "action": "GET" }), TIMEOUT).await?;
        Ok(list.alarms)
    }

    pub async fn disarm(&self, alarm: &Alarm) -> Result<()> {
        let request = json!({ "action": "DEACTIVATE", "memberID": alarm.member_id, "alarm": alarm.alarm });
        self.send("maintenance/alarm", request).await
    }

    /// Drops the history before `revision` on all members.
    pub async fn compact(&self, revision: &str) -> Result<()> {
        let request = json!({ "revision": revision, "physical": true });
        let is_compacted = |refusal: &Refusal| refusal.code == OUT_OF_RANGE;
        match self.call::<IgnoredAny>("kv/compaction", request, LONG_TIMEOUT).await {
            Err(error) if error.downcast_ref::<Refusal>().is_some_and(is_compacted) => Ok(()),
            result => result.map(drop),
        }
    }

    pub async fn defragment(&self) -> Result<()> {
        self.call::<IgnoredAny>("maintenance/defragment", json!({}), LONG_TIMEOUT).await.map(drop)
    }

    async fn send(&self, path: &str, request: Value) -> Result<()> {
        self.call::<IgnoredAny>(path, request, TIMEOUT).await.map(drop)
    }

    async fn call<T: DeserializeOwned>(&self, path: &str, request: Value, timeout: Duration) -> Result<T> {
        let request = self.http.post(format!("{}/v3/{path}", self.url)).json(&request);

        let exchange = async {
            let response = request.timeout(timeout).send().await?;
            if !response.status().is_success() {
                bail!(response.json::<Refusal>().await?);
            }
            Ok(response.json().await?)
        };
        exchange.await.with_context(|| format!("the etcd call `{path}` failed"))
    }
}
