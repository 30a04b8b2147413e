//! Keeps the local member's database within its quota (<https://etcd.io/docs/v3.5/op-guide/maintenance/>).

use anyhow::{Result, ensure};
use castrum_kube_runtime::controller::Controller;
use futures_util::future::join_all;
use k8s_openapi::jiff::Timestamp;

use super::client::{Alarm, Etcd, Member, Status};

const MIB: u64 = 1 << 20;
/// A member serves nothing while it defragments, so members take turns of this length.
const TURN_SECONDS: u64 = 300;
/// A member starts only in this first part of its turn. The rest allows for a slow disk and for clock skew.
const START_WINDOW_SECONDS: u64 = 60;

fn reclaimable_bytes(status: &Status) -> u64 {
    status.db_size.saturating_sub(status.db_size_in_use)
}

fn is_fragmented(status: &Status, quota: u64) -> bool {
    status.db_size > quota / 2 && reclaimable_bytes(status) > status.db_size / 3
}

/// Whether the next writes fit. A request has at most 1.5 MiB.
fn has_room(status: &Status, quota: u64) -> bool {
    status.db_size + (quota / 10).max(2 * MIB) <= quota
}

fn is_turn_of(id: &str, members: &[Member], unix_seconds: u64) -> bool {
    let rank = members.iter().filter(|member| member.id.as_str() < id).count() as u64;
    let turn = (unix_seconds / TURN_SECONDS).checked_rem(members.len() as u64);
    turn == Some(rank) && unix_seconds % TURN_SECONDS < START_WINDOW_SECONDS
}

/// Whether the member `id` disarms the alarm: its own NOSPACE, or any that a removed member has left behind.
fn is_responsible(id: &str, members: &[Member], alarm: &Alarm) -> bool {
    let is_left_behind = members.iter().all(|member| member.id != alarm.member_id);
    if alarm.alarm == "NOSPACE" {
        return is_left_behind || alarm.member_id == id;
    }

    // A CORRUPT alarm has no member ID if etcd cannot tell which member is wrong.
    is_left_behind && !alarm.member_id.is_empty()
}

async fn defragment(etcd: &Etcd, status: &Status) -> Result<()> {
    tracing::info!("defragmenting the database to free {} MiB", reclaimable_bytes(status) / MIB);
    etcd.defragment().await
}

/// Frees space in a full database. The API accepts no writes in this state, so the member does not wait for its turn.
async fn make_room(etcd: &Etcd, status: &Status, quota: u64) -> Result<()> {
    // The API server's own compaction begins with a write.
    etcd.compact(&status.header.revision).await?;
    let mut status = etcd.status().await?;
    if reclaimable_bytes(&status) > status.db_size / 10 {
        defragment(etcd, &status).await?;
        status = etcd.status().await?;
    }

    ensure!(
        has_room(&status, quota),
        "etcd has a NOSPACE alarm and refuses writes: its database has {} of at most {} MiB; \
         raise `stack.settings.etcd.quotaBytes` and run `castrum apply`",
        status.db_size / MIB,
        quota / MIB
    );
    Ok(())
}

async fn reconcile(etcd: &Etcd, quota: u64) -> Result<()> {
    // The component `etcd` reports a member that is down or has no quorum.
    let Ok((status, members, mut alarms)) = tokio::try_join!(etcd.status(), etcd.members(), etcd.alarms())
    else {
        return Ok(());
    };
    let id = &status.header.member_id;
    alarms.retain(|alarm| is_responsible(id, &members, alarm));

    if !alarms.is_empty() {
        if alarms.iter().any(|alarm| alarm.alarm == "NOSPACE") && !has_room(&status, quota) {
            make_room(etcd, &status, quota).await?;
        }
        for alarm in &alarms {
            tracing::info!("disarming the {} alarm of member {}", alarm.alarm, alarm.member_id);
            etcd.disarm(alarm).await?;
        }
    } else if is_fragmented(&status, quota)
        && is_turn_of(id, &members, Timestamp::now().as_second().unsigned_abs())
    {
        let available = join_all(members.iter().map(|member| etcd.is_available(member))).await;
        if !available.contains(&false) {
            defragment(etcd, &status).await?;
        }
    }
    Ok(())
}

pub async fn run(etcd: &Etcd, quota: u64) -> Result<()> {
    Controller::default().run(async || reconcile(etcd, quota).await).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> [Member; 3] {
        ["7", "3", "5"].map(|id| Member { id: id.to_owned(), ..Member::default() })
    }

    fn status(size_mib: u64, used_mib: u64) -> Status {
        Status { db_size: size_mib * MIB, db_size_in_use: used_mib * MIB, ..Status::default() }
    }

    #[test]
    fn only_a_large_and_sparse_database_is_defragmented() {
        let fragmented =
            [status(60, 30), status(60, 55), status(20, 1)].map(|status| is_fragmented(&status, 100 * MIB));
        assert_eq!(fragmented, [true, false, false]);
    }

    #[test]
    fn alarm_stays_until_the_file_is_well_below_the_quota() {
        assert!(!has_room(&status(95, 10), 100 * MIB));
        assert!(!has_room(&status(7, 7), 8 * MIB));
        assert!(has_room(&status(95, 95), 200 * MIB));
    }

    #[test]
    fn members_take_turns_minutes_apart() {
        let minutes =
            |id| (0..20).filter(|minute| is_turn_of(id, &members(), minute * 60)).collect::<Vec<_>>();
        assert_eq!(["3", "5", "7"].map(minutes), [vec![0, 15], vec![5], vec![10]]);
    }

    #[test]
    fn member_disarms_its_own_nospace_and_the_alarms_of_removed_members() {
        let disarms = |member_id: &str, alarm: &str| {
            is_responsible(
                "3",
                &members(),
                &Alarm { member_id: member_id.to_owned(), alarm: alarm.to_owned() },
            )
        };
        assert!(disarms("3", "NOSPACE") && disarms("removed", "NOSPACE"));
        assert!(!disarms("5", "NOSPACE") && !disarms("3", "CORRUPT"));
        assert!(disarms("removed", "CORRUPT") && !disarms("", "CORRUPT"));
    }
}
