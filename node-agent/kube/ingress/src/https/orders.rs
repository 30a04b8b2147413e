//! Orders one certificate at a time, on the master that has the Lease. No failure affects the gateway's health.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use castrum_kube_api::https::{CONFIG_MAP, PROBLEMS_KEY};
use castrum_kube_api::records::recorded;
use castrum_kube_runtime::api::{config_maps, ignore_race};
use castrum_kube_runtime::lease::{self, Candidate};
use castrum_kube_runtime::public_agents;
use castrum_kube_runtime::status::describe;
use castrum_model::names::Digest;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, PostParams};
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::acme::Session;
use super::config::{CHALLENGE_KEY, Challenge, Config, Desired, Host, NAMESPACE};
use super::schedule::Ledger;
use crate::args::{Args, read_json};
use crate::collections::hash;

const LEASE: &str = "https-orders";
const LEDGER_KEY: &str = "ledger.json";
const INTERVAL: Duration = Duration::from_secs(3);
const PASS_TIMEOUT: Duration = Duration::from_mins(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for a Traefik to turn from a dead master to another. After it, a faulty node delays the order no further.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(45);

type DesiredUpdates = watch::Receiver<Option<Arc<Desired>>>;

/// The `ConfigMap`. A write fails if another master has written since it was read.
struct Record {
    api: Api<ConfigMap>,
    stored: ConfigMap,
    ledger: Ledger,
}

impl Record {
    async fn read(client: &Client) -> Result<Self> {
        let api = config_maps(client);
        let stored = api.get(CONFIG_MAP).await?;
        Ok(Self { ledger: recorded(&stored, LEDGER_KEY).unwrap_or_default(), api, stored })
    }

    async fn write(&mut self, hosts: &[Host], challenge: Option<&Challenge>) -> Result<()> {
        let problems = self.ledger.problems(hosts, Timestamp::now());
        let mut updated = self.stored.clone();
        updated.data.get_or_insert_default().extend([
            (LEDGER_KEY.to_owned(), serde_json::to_string(&self.ledger)?),
            (PROBLEMS_KEY.to_owned(), serde_json::to_string(&problems)?),
            (CHALLENGE_KEY.to_owned(), serde_json::to_string(&challenge)?),
        ]);

        if updated != self.stored {
            self.stored = self.api.replace(CONFIG_MAP, &PostParams::default(), &updated).await?;
        }
        Ok(())
    }
}

pub async fn run(client: &Client, args: &Args, mut updates: DesiredUpdates) -> Result<()> {
    loop {
        updates.wait_for(Option::is_some).await?;
        let node = read_json::<Config>(&args.https)?.node;
        let candidate =
            Candidate { client, lease: LEASE, node: &node, duration: &|| lease::DEFAULT_DURATION };
        let term = lease::acquire(&candidate).await;
        tracing::info!("this master orders the certificates");

        tokio::select! {
            biased;
            cause = term.keep(&candidate) => tracing::warn!("lost the Lease, and stopped ordering: {cause}"),
            () = lead(client, args, &updates) => {}
        }
    }
}

/// Returns when the `https` section is removed.
async fn lead(client: &Client, args: &Args, updates: &DesiredUpdates) {
    for round in 0..usize::MAX {
        let Some(desired) = updates.borrow().clone() else { return };
        let outcome = timeout(PASS_TIMEOUT, pass(client, args, &desired, round)).await;
        if let Err(error) = outcome.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::warn!("cannot order certificates: {}", describe(&error));
        }
        sleep(INTERVAL).await;
    }
}

async fn pass(client: &Client, args: &Args, desired: &Desired, round: usize) -> Result<()> {
    let Desired { settings, hosts, obsolete } = desired;
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let mut record = Record::read(client).await?;
    record.ledger.prune(&settings.server, Digest::of_json(settings).to_string(), Timestamp::now());

    if let Some(host) = record.ledger.next_lookup(hosts, round)
        && let Some(addresses) = resolve(host).await
    {
        record.ledger.observe_addresses(host, addresses, Timestamp::now());
    }

    if let Some(host) = record.ledger.next_order(hosts, Timestamp::now()) {
        record.ledger.begin(host, resolve(host).await, Timestamp::now());
        record.write(hosts, None).await?;

        let session = Session { settings, secrets: &secrets, retry_after: watch::Sender::new(None) };
        let publish = async |challenge: Challenge| {
            record.write(hosts, Some(&challenge)).await?;
            wait_for_route(args, &challenge).await
        };
        let outcome = session.issue(&host.name, publish).await.map_err(|error| describe(&error));

        if let Err(error) = outcome {
            tracing::warn!("{} got no certificate: {error}", host.name);
            record.ledger.fail(host, &error, *session.retry_after.borrow());
        } else {
            tracing::info!("{} got a certificate", host.name);
            record.ledger.succeed(host, Timestamp::now());
        }
    }
    record.write(hosts, None).await?;

    if let Some(name) = obsolete.first() {
        ignore_race(secrets.delete(name, &DeleteParams::default()).await)?;
    }
    Ok(())
}

/// A hash of the host's addresses. It is only a hint, because the CA may see other records than the masters.
async fn resolve(host: &Host) -> Option<u64> {
    let addresses =
        timeout(PROBE_TIMEOUT, tokio::net::lookup_host((host.name.as_str(), 80))).await.ok()?.ok()?;
    Some(hash(addresses.collect::<BTreeSet<_>>()))
}

/// Waits until every Traefik that responds has the challenge's route. The public address may be unreachable from inside.
async fn wait_for_route(args: &Args, challenge: &Challenge) -> Result<()> {
    let nodes = public_agents::Settings::read(&args.settings)?.nodes;
    let builder = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(PROBE_TIMEOUT);
    let client =
        builder.connect_timeout(PROBE_TIMEOUT / 2).redirect(reqwest::redirect::Policy::none()).build()?;

    let deadline = Instant::now() + ROUTE_TIMEOUT;
    while Instant::now() < deadline {
        sleep(Duration::from_millis(500)).await;
        let answers = join_all(nodes.values().map(|address| has_route(&client, address, challenge))).await;
        if answers.contains(&Some(true)) && !answers.contains(&Some(false)) {
            break;
        }
    }
    Ok(())
}

/// `None` if the node is down.
async fn has_route(client: &reqwest::Client, address: &str, challenge: &Challenge) -> Option<bool> {
    let request = client.get(format!("http://{address}{}", challenge.path));
    let mut response = match request.header(http::header::HOST, &challenge.host).send().await {
        Ok(response) => response,
        Err(error) => return (!error.is_connect()).then_some(false),
    };

    // Without the route, a tenant's app may send an endless body.
    Some(matches!(response.chunk().await, Ok(Some(body)) if body == challenge.answer))
}
