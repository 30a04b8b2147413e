use castrum_model::names::ClusterId;

use super::*;
use crate::testing::{day, memory, store};
use crate::{Keys, sha256};

/// A component whose summary is the size of its data.
#[derive(Default)]
struct Component {
    size: usize,
    /// How many bytes of the snapshot are lost on the way.
    lost: usize,
    verify_error: Option<&'static str>,
}

#[async_trait]
impl Scripts for Component {
    async fn run(
        &self,
        script: Script,
        mut stdin: mpsc::Receiver<Bytes>,
        stdout: mpsc::Sender<Bytes>,
    ) -> Result<()> {
        if script == Script::Snapshot {
            let data = Bytes::from(vec![b'\n'; self.size]);
            let header =
                json!({ "size": self.size, "sha256": sha256(&data), "content": { "size": self.size } });
            let _ = stdout.send(Bytes::from(header.to_string() + "\n")).await;
            let _ = stdout.send(data.slice(self.lost..)).await;
            return Ok(());
        }
        if let Some(message) = self.verify_error {
            return Err(Error::ScriptFailed { message: message.to_owned(), hint: None });
        }

        let mut size = 0_usize;
        while let Some(chunk) = stdin.recv().await {
            size += chunk.len();
        }
        let summary = json!({ "size": size - self.lost }).to_string();
        let _ = stdout.send(summary.into()).await;
        Ok(())
    }
}

fn sized(size: usize) -> Component {
    Component { size, ..Component::default() }
}

fn origin() -> Origin {
    Origin {
        component: "etcd".parse().expect("a name"),
        version: "3".to_owned(),
        node: "masters-1".parse().expect("a name"),
        reason: BackupReason::Schedule,
        taken_at: day(5),
    }
}

#[tokio::test]
async fn only_a_snapshot_that_restores_is_kept() {
    let store = store(&memory());
    for name in ["etcd-20240101T000000Z", "etcd-20240105T235900Z"] {
        store.storage().write(&store.snapshot_key(name), "unfinished".into()).await.unwrap();
    }

    take(&store, &Component { lost: 1, ..sized(9) }, origin()).await.unwrap_err();
    take(&store, &Component { verify_error: Some("corrupt"), ..sized(9) }, origin()).await.unwrap_err();
    let writer = store.clone();
    let taken =
        tokio::spawn(async move { take(&writer, &sized(4 << 20), origin()).await }).await.unwrap().unwrap();

    assert_eq!(store.list().await.unwrap().backups, [taken]);
    let files: Vec<_> = store.storage().list(&store.key("snapshots")).await.unwrap().into_keys().collect();
    assert_eq!(files, ["etcd-20240105T235900Z.age", "etcd-20240106T000000Z.age"]);
}

#[tokio::test]
async fn damage_fails_the_test_but_lack_of_room_does_not() {
    let store = store(&memory());
    let taken = take(&store, &sized(100_000), origin()).await.unwrap();
    let result = async |component: Component| verify(&store, &component, &taken).await.unwrap().verification;

    let full_disk = Component { verify_error: Some("cat: No space left on device"), ..sized(0) };
    assert!(matches!(result(full_disk).await, Verification::NotVerified { .. }));
    assert!(matches!(result(Component { lost: 1, ..sized(0) }).await, Verification::Failed { .. }));
    assert!(matches!(result(sized(0)).await, Verification::Restored { .. }));

    let key = store.snapshot_key(&taken.name);
    let intact = store.storage().read(&key, None).await.unwrap().unwrap();
    let mut flipped = intact.to_vec();
    flipped[90_000] ^= 1;
    for damaged in [Bytes::from(flipped), intact.slice(..70_000), Bytes::new()] {
        store.storage().write(&key, damaged).await.unwrap();
        assert!(
            matches!(result(sized(0)).await, Verification::Failed { cause, .. } if cause.contains("truncated"))
        );
    }
}

#[tokio::test]
async fn copy_for_another_cluster_needs_only_that_clusters_key() {
    let from = store(&memory());
    let to = Store::new(memory(), ClusterId::from_bytes([8; 6]), Keys::parse(&"x".repeat(44)).unwrap());
    let taken = take(&from, &sized(3), origin()).await.unwrap();
    copy(&from, &to, &taken).await.unwrap();

    let copied = to.get(&taken.name).await.unwrap();
    assert_eq!(read(&to, &copied).next().await.unwrap().unwrap(), "\n\n\n");
}
