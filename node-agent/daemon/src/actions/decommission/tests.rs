//! Tests decommissioning with running tasks, with members that are down, and with duplicate member names.

use super::super::availability::tests::{calls, pool, serve};
use super::*;

type Shared = Arc<std::sync::Mutex<super::super::availability::tests::FakeComponent>>;

async fn decommission_node(pool: &Shared, leave: DecommissionStep) -> DecommissionProgress {
    let host = serve(Arc::clone(pool)).await;
    decommission_members(None, &calls(&host), &"agents-1".parse().unwrap(), leave, Duration::from_secs(2))
        .await
        .unwrap()
}

fn left(members: u32, workload: u32) -> DecommissionProgress {
    DecommissionProgress { members, workload }
}

fn ids(pool: &Shared) -> Vec<&'static str> {
    pool.lock().unwrap().members.iter().map(|(id, ..)| *id).collect()
}

#[tokio::test]
async fn member_is_removed_after_its_last_task_ends() {
    let pool = pool(&[("one", "on")], 0);
    pool.lock().unwrap().tasks = vec!["starting", "ended", "running"];
    assert_eq!(decommission_node(&pool, DecommissionStep::Cordon).await, left(1, 0));
    assert_eq!((ids(&pool), pool.lock().unwrap().members[0].2["work"].clone()), (vec!["one"], "held".into()));
    assert_eq!(decommission_node(&pool, DecommissionStep::Cancel).await, left(1, 0));
    assert_eq!(pool.lock().unwrap().members[0].2["work"], "on", "the member is active again");
    assert_eq!(
        decommission_node(&pool, DecommissionStep::Drain).await,
        DecommissionProgress::default(),
        "the drain waits for the tasks"
    );
    let requests = pool.lock().unwrap().requests.clone();
    let polls = requests.iter().filter(|line| *line == "GET /tasks/one").count();
    assert_eq!((ids(&pool), polls), (vec![], 3), "{requests:?}");
    assert_eq!(requests.last().unwrap(), "DELETE /members/one");
    assert_eq!(
        decommission_node(&pool, DecommissionStep::Drain).await,
        DecommissionProgress::default(),
        "a repeated drain is a no-op"
    );
}

#[tokio::test]
async fn member_with_stuck_tasks_is_reported_and_removed_only_by_force() {
    let pool = pool(&[("one", "on")], 0);
    pool.lock().unwrap().tasks = vec!["running"; 999];
    let remaining = decommission_node(&pool, DecommissionStep::Drain).await;
    assert!(remaining.members == 1 && remaining.workload > 900, "{remaining:?}");
    assert_eq!(pool.lock().unwrap().members[0].2["work"], "off");
    assert_eq!(decommission_node(&pool, DecommissionStep::Force).await, DecommissionProgress::default());
    assert_eq!(ids(&pool), Vec::<&str>::new());
}

#[tokio::test]
async fn tasks_of_a_down_member_are_not_awaited() {
    let pool = pool(&[("old", "on")], 0);
    {
        let mut pool = pool.lock().unwrap();
        (pool.tasks, pool.down) = (vec!["running"], vec!["old"]);
    }
    assert_eq!(decommission_node(&pool, DecommissionStep::Drain).await, DecommissionProgress::default());
    assert_eq!(ids(&pool), Vec::<&str>::new());
}

#[tokio::test]
async fn only_a_listed_member_can_remove_stale_members_with_its_name() {
    let members = [("old", "on"), ("new", "on"), ("older", "off")];
    let (pool, node) = (pool(&members, 0), "agents-1".parse().unwrap());
    let calls = calls(&serve(Arc::clone(&pool)).await);
    let error = remove_stale_members(None, &calls, &node, "unlisted").await.unwrap_err();
    assert!(matches!(error, AvailabilityError::NoMember(_)), "{error}");
    assert_eq!(ids(&pool), ["old", "new", "older"]);
    let own = own_member_id(None, &calls).await.unwrap();
    remove_stale_members(None, &calls, &node, &own).await.unwrap();
    assert_eq!(ids(&pool), ["new"]);
}
