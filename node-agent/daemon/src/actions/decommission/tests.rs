//! Tests decommissioning with running tasks, with members that are down, and with duplicate member names.

use super::super::availability::tests::{calls, pool, serve};
use super::*;

type Shared = Arc<std::sync::Mutex<super::super::availability::tests::Pool>>;

async fn off(pool: &Shared, leave: Leave) -> Left {
    let host = serve(Arc::clone(pool)).await;
    see_off(None, &calls(&host), &"agents-1".parse().unwrap(), leave, Duration::from_secs(2)).await.unwrap()
}

fn left(members: u32, workload: u32) -> Left {
    Left { members, workload }
}

fn ids(pool: &Shared) -> Vec<&'static str> {
    pool.lock().unwrap().members.iter().map(|(id, ..)| *id).collect()
}

#[tokio::test]
async fn a_member_is_forgotten_once_its_last_task_has_ended() {
    let pool = pool(&[("one", "on")], 0);
    pool.lock().unwrap().tasks = vec!["starting", "ended", "running"];
    assert_eq!(off(&pool, Leave::Cordon).await, left(1, 0));
    assert_eq!((ids(&pool), pool.lock().unwrap().members[0].2["work"].clone()), (vec!["one"], "held".into()));
    assert_eq!(off(&pool, Leave::Stay).await, left(1, 0));
    assert_eq!(pool.lock().unwrap().members[0].2["work"], "on", "it is declared again");
    assert_eq!(off(&pool, Leave::Drain).await, Left::default(), "it was waited for");
    let asked = pool.lock().unwrap().asked.clone();
    let looked = asked.iter().filter(|line| *line == "GET /tasks/one").count();
    assert_eq!((ids(&pool), looked), (vec![], 3), "{asked:?}");
    assert_eq!(asked.last().unwrap(), "DELETE /members/one");
    assert_eq!(off(&pool, Leave::Drain).await, Left::default(), "again does nothing");
}

#[tokio::test]
async fn what_does_not_end_is_told_and_forgotten_by_force_only() {
    let pool = pool(&[("one", "on")], 0);
    pool.lock().unwrap().tasks = vec!["running"; 999];
    let seen = off(&pool, Leave::Drain).await;
    assert!(seen.members == 1 && seen.workload > 900, "{seen:?}");
    assert_eq!(pool.lock().unwrap().members[0].2["work"], "off");
    assert_eq!(off(&pool, Leave::Force).await, Left::default());
    assert_eq!(ids(&pool), Vec::<&str>::new());
}

#[tokio::test]
async fn of_a_member_that_is_down_nothing_is_waited_for() {
    let pool = pool(&[("old", "on")], 0);
    {
        let mut pool = pool.lock().unwrap();
        (pool.tasks, pool.down) = (vec!["running"], vec!["old"]);
    }
    assert_eq!(off(&pool, Leave::Drain).await, Left::default());
    assert_eq!(ids(&pool), Vec::<&str>::new());
}

#[tokio::test]
async fn whoever_is_a_member_supersedes_others_of_its_name_and_nobody_else_does() {
    let members = [("old", "on"), ("new", "on"), ("older", "off")];
    let (pool, node) = (pool(&members, 0), "agents-1".parse().unwrap());
    let calls = calls(&serve(Arc::clone(&pool)).await);
    let error = supersede(None, &calls, &node, "unheard").await.unwrap_err();
    assert!(matches!(error, SetError::NoMember(_)), "{error}");
    assert_eq!(ids(&pool), ["old", "new", "older"]);
    let own = own_member(None, &calls).await.unwrap();
    supersede(None, &calls, &node, &own).await.unwrap();
    assert_eq!(ids(&pool), ["new"]);
}
