//! Repeats the observation of a topic while a page watches it. All pages share the result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Bytes;
use castrum_engine::ops::{self, Diagnosis};
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_state::store::Project;
use futures_util::{Stream, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use strum::VariantArray;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::documents::{self, Snapshot};
use super::worker::{Viewer, Worker};
use crate::view::backup::backups_json;

/// How long the last result of an unwatched topic is still shown to a new page.
const RETENTION: Duration = Duration::from_mins(1);
const MAX_PAUSE: Duration = Duration::from_mins(1);
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, VariantArray)]
#[serde(rename_all = "lowercase")]
pub enum Topic {
    Status,
    Diagnoses,
    Usage,
    Run,
    Software,
    Alerts,
    Backups,
}

impl Topic {
    /// The pause between two observations: while the project's files are changing, and otherwise.
    fn pauses(self) -> [Duration; 2] {
        let seconds = match self {
            Self::Run => [1, 5],
            Self::Status | Self::Software => [2, 5],
            // Clouds charge for listing a bucket.
            Self::Backups => [5, 30],
            Self::Usage | Self::Alerts => [15, 15],
            // A diagnosis logs in to the failing nodes.
            Self::Diagnoses => [30, 30],
        };
        seconds.map(Duration::from_secs)
    }
}

#[derive(Default)]
struct Feed {
    /// The latest result as a line of JSON.
    latest: watch::Sender<Option<Bytes>>,
    subscribed: Notify,
}

pub struct Feeds {
    worker: Worker,
    by_topic: BTreeMap<Topic, Feed>,
    /// The observation behind the latest `Status`.
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
    /// The latest `Diagnoses`, which refine the root causes in `Status`.
    diagnoses: watch::Sender<Vec<Diagnosis>>,
}

impl Feeds {
    pub fn start(worker: Worker) -> Arc<Self> {
        let by_topic = Topic::VARIANTS.iter().map(|&topic| (topic, Feed::default())).collect();
        let feeds = Arc::new(Self {
            worker,
            by_topic,
            snapshot: watch::Sender::default(),
            diagnoses: watch::Sender::default(),
        });
        for &topic in Topic::VARIANTS {
            tokio::spawn(Arc::clone(&feeds).keep_current(topic));
        }
        feeds
    }

    pub fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.snapshot.borrow().clone()
    }

    /// The latest result, if there is one, followed by each different one.
    pub fn subscribe(&self, topic: Topic) -> impl Stream<Item = Bytes> + use<> {
        let feed = &self.by_topic[&topic];
        let mut receiver = feed.latest.subscribe();
        receiver.mark_changed();
        feed.subscribed.notify_one();
        stream::unfold(receiver, |mut receiver| async move {
            loop {
                receiver.changed().await.ok()?;
                let latest = receiver.borrow_and_update().clone();
                if let Some(line) = latest {
                    return Some((line, receiver));
                }
            }
        })
    }

    async fn keep_current(self: Arc<Self>, topic: Topic) {
        let feed = &self.by_topic[&topic];
        let [shortest, longest] = topic.pauses();
        loop {
            while feed.latest.is_closed() {
                if timeout(RETENTION, feed.subscribed.notified()).await.is_err() {
                    feed.latest.send_replace(None);
                }
            }

            let started = Instant::now();
            let modified = self.modification_times();
            let feeds = Arc::clone(&self);
            let mut outcome = self
                .worker
                .run(async move |context, viewer| feeds.observe(topic, context, viewer).await)
                .await;
            outcome["topic"] = json!(topic);

            let line = Some(Bytes::from(format!("{outcome}\n")));
            if *feed.latest.borrow() != line {
                feed.latest.send_replace(line);
            }

            // A slow observation is repeated less often, which spares a busy cluster and a provider's rate limit.
            let finished = Instant::now();
            let pause = shortest.max(started.elapsed() * 2).min(MAX_PAUSE);
            sleep(pause).await;
            while finished.elapsed() < longest && self.modification_times() == modified {
                sleep(FILE_POLL_INTERVAL).await;
            }
        }
    }

    fn modification_times(&self) -> [Option<SystemTime>; 4] {
        let project = Project::for_blueprint(&self.worker.blueprint);
        [project.blueprint_path(), &project.lock_path(), &project.state_path(), &project.journal_path()]
            .map(|path| path.metadata().ok()?.modified().ok())
    }

    async fn observe(&self, topic: Topic, context: &Context, viewer: &Viewer) -> Result<Value, Error> {
        Ok(match topic {
            Topic::Status => {
                let snapshot = Arc::new(Snapshot::take(context, viewer).await?);
                self.snapshot.send_replace(Some(Arc::clone(&snapshot)));
                let diagnoses = self.diagnoses.borrow().clone();
                snapshot.status(diagnoses, &self.worker.blueprint.to_string_lossy())
            }
            Topic::Diagnoses => {
                let diagnoses = documents::diagnoses(context, viewer).await?;
                self.diagnoses.send_replace(diagnoses.clone());
                json!(diagnoses)
            }
            Topic::Usage => json!(ops::cluster_usage(context).await?),
            Topic::Run => documents::run(&context.project, &context.stack, viewer, None)?,
            Topic::Software => documents::releases(&ops::list_releases(context, viewer).await?),
            Topic::Alerts => json!(ops::list_alerts(context).await?),
            Topic::Backups => {
                backups_json(&Box::pin(ops::list_backups(context, &ops::BackupSource::default())).await?)
            }
        })
    }
}
