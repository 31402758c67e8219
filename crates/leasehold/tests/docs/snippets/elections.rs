//! The code of `docs/reference/elections.md`, and the loop that `src/api/rare-cases.md` refers to.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use leasehold::testing::World;
use leasehold::{FencingToken, Locks, NoneIfBusy, RunOutcome};

use crate::sweep;

async fn lead(
    locks: &Locks,
    shutdown: impl Future,
    step: &impl AsyncFn(FencingToken) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let election = locks.election("scheduler").ttl(Duration::from_secs(10)).label("10.0.0.7:8080");
    let (period, time_to_stop) = (Duration::from_secs(60), Duration::from_secs(20));
    // `shutdown` is any future, such as `tokio::signal::ctrl_c()`.
    let leading = election.run_gracefully(shutdown, time_to_stop, async |term, stop| {
        while !stop.is_requested() {
            step(term.fencing_token()).await?;
            stop.sleep(period).await; // ends early at the shutdown
        }
        anyhow::Ok(())
    });
    leading.await?.transpose()?;
    Ok(())
}

#[tokio::test]
async fn leader_resigns_at_the_shutdown() -> anyhow::Result<()> {
    let world = World::new();
    let locks = world.locks();
    let shutdown = locks.clock().sleep(Duration::from_secs(1));
    world.until(Box::pin(lead(&locks, shutdown, &async |_| Ok(())))).await?;
    assert!(locks.election("scheduler").try_campaign().await.none_if_busy()?.is_some());
    Ok(())
}

async fn lead_with_cursor(
    locks: Locks,
    shutdown: impl Future,
    export_from: impl AsyncFn(&mut u64, FencingToken) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let (election, mut shutdown, mut cursor) = (locks.election("exporter"), pin!(shutdown), 0);
    let result = loop {
        let term = tokio::select! {
            biased;
            _ = &mut shutdown => break Ok(()),
            term = election.campaign() => term?,
        };
        let leading = term.run(async |term| {
            loop {
                export_from(&mut cursor, term.fencing_token()).await?;
                tokio::select! {
                    biased;
                    _ = &mut shutdown => return anyhow::Ok(()),
                    () = locks.clock().sleep(Duration::from_secs(60)) => {}
                }
            }
        });
        match leading.await {
            RunOutcome::Finished(result) | RunOutcome::Unprotected(result) => break result,
            RunOutcome::Cancelled(loss) => tracing::warn!(%loss, "campaigning again"),
        }
    };
    locks.close().await; // a standby must leave the queue before the process exits
    result?;
    Ok(cursor)
}

#[tokio::test]
async fn leader_keeps_its_cursor_across_terms() -> anyhow::Result<()> {
    let (world, terms) = (World::new(), RefCell::new(Vec::new()));
    let locks = world.locks();
    let export_from = async |cursor: &mut u64, token| {
        terms.borrow_mut().push(token);
        *cursor += 1;
        Ok(())
    };
    let shutdown = async {
        locks.clock().sleep(Duration::from_secs(70)).await;
        world.lose("exporter");
        locks.clock().sleep(Duration::from_secs(30)).await;
    };
    assert_eq!(world.until(Box::pin(lead_with_cursor(locks.clone(), shutdown, export_from))).await?, 3);
    let terms = terms.into_inner();
    assert!(terms[0] == terms[1] && terms[1] < terms[2], "{terms:?}");
    Ok(())
}

async fn lead_while_working(
    locks: &Locks,
    shutdown: impl Future,
    step: &impl AsyncFn(FencingToken) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (ttl, time_to_stop) = (Duration::from_secs(30), Duration::from_secs(20));
    let election = locks.election("scheduler").ttl(ttl).renew(false);
    let leading = election.run_gracefully(shutdown, time_to_stop, async |term, stop| {
        while !stop.is_requested() {
            step(term.fencing_token()).await?;
            let _ = term.extend(ttl).await; // a failure is logged, and a loss cancels this loop
            stop.sleep(Duration::from_secs(1)).await;
        }
        anyhow::Ok(())
    });
    leading.await?.transpose()?;
    Ok(())
}

/// Runs the leader beside a standby. Each step takes 5 s, and the store is down for the extension after the
/// third. Step 26, after five TTLs, takes `last_step`.
async fn assert_replaced_during_last_step(last_step: Duration) -> anyhow::Result<()> {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks());
    let (steps, elected) = (RefCell::new(Vec::new()), Cell::new(None));
    let step = async |token| {
        steps.borrow_mut().push((token, world.now()));
        let number = steps.borrow().len();
        world.cut_off(&here, number == 3);
        here.clock().sleep(if number == 26 { last_step } else { Duration::from_secs(5) }).await;
        Ok(())
    };
    let standby = async {
        there.clock().sleep(Duration::from_secs(1)).await;
        let _term = there.election("scheduler").campaign().await.unwrap();
        elected.set(Some(world.now()));
    };
    world.until(Box::pin(lead_while_working(&here, standby, &step))).await?;

    let steps = steps.into_inner();
    assert_eq!(steps.len(), 26);
    let (last_token, stuck_since) = steps[25];
    assert_eq!(last_token, steps[0].0, "all steps are in one term");
    assert!(elected.get().unwrap() <= stuck_since.plus(Duration::from_secs(30)));
    Ok(())
}

#[tokio::test]
async fn working_leader_stays_and_is_replaced_within_a_ttl_of_hanging() -> anyhow::Result<()> {
    assert_replaced_during_last_step(Duration::from_secs(3600)).await
}

#[tokio::test]
async fn slow_step_deposes_the_leader() -> anyhow::Result<()> {
    assert_replaced_during_last_step(Duration::from_secs(31)).await
}

#[tokio::test]
async fn observer_finds_the_leader() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let _term = locks.election("scheduler").label("10.0.0.7:8080").campaign().await?;
    let mut leaders = locks.election("scheduler").observe();
    let leader = leaders.changed().await?; // the current leader; later calls wait for a change
    let address = leader.and_then(|leader| leader.record?.label);
    assert_eq!(address.as_deref(), Some("10.0.0.7:8080"));
    Ok(())
}

#[test]
fn first_election_survives_in_a_leader() {
    sweep::leader("scheduler", &[], async |locks, ledger, shutdown| {
        lead(&locks, shutdown, &async |_| ledger.clone().write_once().await).await.is_ok()
    });
}

#[test]
fn loop_with_a_cursor_survives_in_a_leader() {
    sweep::leader("exporter", &[], async |locks, ledger, shutdown| {
        lead_with_cursor(locks, shutdown, async |_, _| ledger.clone().write_once().await).await.is_ok()
    });
}

#[test]
fn extension_after_each_step_survives_in_a_leader() {
    sweep::leader("scheduler", &[], async |locks, ledger, shutdown| {
        lead_while_working(&locks, shutdown, &async |_| ledger.clone().write_once().await).await.is_ok()
    });
}
