//! Calls etcd through its JSON gateway (<https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/>), which writes 64-bit
//! integers as strings and omits default values.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};

const TIMEOUT: Duration = Duration::from_secs(10);
/// For the calls that read or rewrite the whole database.
const LONG_TIMEOUT: Duration = Duration::from_mins(2);
/// The gRPC status with which etcd refuses a revision that is already compacted.
const OUT_OF_RANGE: u32 = 11;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Member {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub header: Header,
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
    pub member_id: String,
    pub revision: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Alarm {
    #[serde(rename = "memberID", default)]
    pub member_id: String,
    /// `NOSPACE` or `CORRUPT`.
    pub alarm: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Lists {
    members: Vec<Member>,
    alarms: Vec<Alarm>,
}

#[derive(Debug, Deserialize, thiserror::Error)]
#[error("{message}")]
struct Refusal {
    code: u32,
    message: String,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Request<'a> {
    Empty {},
    Defragment {},
    Member {
        #[serde(rename = "ID")]
        id: &'a str,
    },
    Add {
        #[serde(rename = "peerURLs")]
        peer_urls: [String; 1],
        #[serde(rename = "isLearner")]
        is_learner: bool,
    },
    Transfer {
        #[serde(rename = "targetID")]
        target_id: &'a str,
    },
    Compact {
        revision: &'a str,
        physical: bool,
    },
    Alarm {
        action: &'a str,
        #[serde(flatten)]
        alarm: Option<&'a Alarm>,
    },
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

    pub async fn status(&self) -> Result<Status> {
        self.call("maintenance/status", Request::Empty {}).await
    }

    /// Whether `member` responds and has a leader.
    pub async fn is_available(&self, member: &Member) -> bool {
        let Some(url) = member.client_urls.first().cloned() else { return false };
        Self { http: self.http.clone(), url }.status().await.is_ok_and(|status| !status.leader.is_empty())
    }

    pub async fn members(&self) -> Result<Vec<Member>> {
        Ok(self.call::<Lists>("cluster/member/list", Request::Empty {}).await?.members)
    }

    pub async fn add_learner(&self, address: IpAddr) -> Result<()> {
        self.send("cluster/member/add", Request::Add { peer_urls: [peer_url(address)], is_learner: true })
            .await
    }

    pub async fn promote(&self, id: &str) -> Result<()> {
        self.send("cluster/member/promote", Request::Member { id }).await
    }

    pub async fn remove(&self, id: &str) -> Result<()> {
        self.send("cluster/member/remove", Request::Member { id }).await
    }

    pub async fn transfer_leadership(&self, target_id: &str) -> Result<()> {
        self.send("maintenance/transfer-leadership", Request::Transfer { target_id }).await
    }

    pub async fn alarms(&self) -> Result<Vec<Alarm>> {
        Ok(self
            .call::<Lists>("maintenance/alarm", Request::Alarm { action: "GET", alarm: None })
            .await?
            .alarms)
    }

    pub async fn disarm(&self, alarm: &Alarm) -> Result<()> {
        self.send("maintenance/alarm", Request::Alarm { action: "DEACTIVATE", alarm: Some(alarm) }).await
    }

    /// Drops the history before `revision` on all members.
    pub async fn compact(&self, revision: &str) -> Result<()> {
        match self.send("kv/compaction", Request::Compact { revision, physical: true }).await {
            Err(error)
                if error.downcast_ref().is_some_and(|refusal: &Refusal| refusal.code == OUT_OF_RANGE) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    pub async fn defragment(&self) -> Result<()> {
        self.send("maintenance/defragment", Request::Defragment {}).await
    }

    async fn send(&self, path: &str, request: Request<'_>) -> Result<()> {
        self.call::<IgnoredAny>(path, request).await.map(drop)
    }

    async fn call<T: DeserializeOwned>(&self, path: &str, request: Request<'_>) -> Result<T> {
        let is_slow = matches!(request, Request::Compact { .. } | Request::Defragment {});
        let request = self.http.post(format!("{}/v3/{path}", self.url)).json(&request);

        let exchange = async {
            let response = request.timeout(if is_slow { LONG_TIMEOUT } else { TIMEOUT }).send().await?;
            if !response.status().is_success() {
                bail!(response.json::<Refusal>().await?);
            }
            Ok(response.json().await?)
        };
        exchange.await.with_context(|| format!("the etcd call `{path}` failed"))
    }
}
