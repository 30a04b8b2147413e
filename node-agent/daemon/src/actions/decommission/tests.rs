//! Tests decommissioning with running tasks, with members that are down, and with duplicate member names.

use std::sync::Arc;

use super::super::availability::tests::{calls, fake_component, serve};
use super::*;

type Shared = Arc<std::sync::Mutex<super::super::availability::tests::FakeComponent>>;

async fn decommission_node(component: &Shared, step: DecommissionStep) -> DecommissionProgress {
    let host = serve(Arc::clone(component)).await;
    NodeMembers { tls: None, calls: &calls(&host), node: &"agents-1".parse().unwrap() }
        .decommission(step, Duration::from_secs(2))
        .await
        .unwrap()
}

fn progress(members: u32, workload: u32) -> DecommissionProgress {
    DecommissionProgress { members, workload }
}

fn ids(component: &Shared) -> Vec<&'static str> {
    component.lock().unwrap().members.iter().map(|(id, ..)| *id).collect()
}

#[tokio::test]
async fn member_is_removed_after_its_last_task_ends() {
    let component = fake_component(&[("one", "on")], 0);
    component.lock().unwrap().tasks = vec!["starting", "ended", "running"];
    assert_eq!(decommission_node(&component, DecommissionStep::Cordon).await, progress(1, 0));
    assert_eq!(
        (ids(&component), component.lock().unwrap().members[0].2["work"].clone()),
        (vec!["one"], "paused".into())
    );
    assert_eq!(decommission_node(&component, DecommissionStep::Cancel).await, progress(1, 0));
    assert_eq!(component.lock().unwrap().members[0].2["work"], "on", "the member is active again");
    assert_eq!(
        decommission_node(&component, DecommissionStep::Drain).await,
        DecommissionProgress::default(),
        "the drain waits for the tasks"
    );
    let requests = component.lock().unwrap().requests.clone();
    let polls = requests.iter().filter(|line| *line == "GET /tasks/one").count();
    assert_eq!((ids(&component), polls), (vec![], 3), "{requests:?}");
    assert_eq!(requests.last().unwrap(), "DELETE /members/one");
    assert_eq!(
        decommission_node(&component, DecommissionStep::Drain).await,
        DecommissionProgress::default(),
        "a repeated drain is a no-op"
    );
}

#[tokio::test]
async fn member_with_stuck_tasks_is_removed_only_by_force() {
    let component = fake_component(&[("one", "on")], 0);
    component.lock().unwrap().tasks = vec!["running"; 999];
    let remaining = decommission_node(&component, DecommissionStep::Drain).await;
    assert!(remaining.members == 1 && remaining.workload > 900, "{remaining:?}");
    assert_eq!(component.lock().unwrap().members[0].2["work"], "off");
    assert_eq!(decommission_node(&component, DecommissionStep::Force).await, DecommissionProgress::default());
    assert_eq!(ids(&component), Vec::<&str>::new());
}

#[tokio::test]
async fn tasks_of_a_down_member_are_not_awaited() {
    let component = fake_component(&[("old", "on")], 0);
    {
        let mut component = component.lock().unwrap();
        (component.tasks, component.down) = (vec!["running"], vec!["old"]);
    }
    assert_eq!(decommission_node(&component, DecommissionStep::Drain).await, DecommissionProgress::default());
    assert_eq!(ids(&component), Vec::<&str>::new());
}

#[tokio::test]
async fn stale_members_are_removed_only_if_the_current_member_is_listed() {
    let members = [("old", "on"), ("new", "on"), ("older", "off")];
    let (component, node) = (fake_component(&members, 0), "agents-1".parse().unwrap());
    let calls = calls(&serve(Arc::clone(&component)).await);
    let members = NodeMembers { tls: None, calls: &calls, node: &node };
    let error = members.remove_stale("unlisted").await.unwrap_err();
    assert!(matches!(error, AvailabilityError::NoMember(_)), "{error}");
    assert_eq!(ids(&component), ["old", "new", "older"]);
    let own = members.own_id().await.unwrap();
    members.remove_stale(&own).await.unwrap();
    assert_eq!(ids(&component), ["new"]);
}
