//! A job loses its lock before it starts, or its store before its time limit.

use futures_util::future::join;
use leasehold::once::{Begun, DAY, Outcome, Schedule};
use leasehold::testing::World;
use leasehold::{ErrorKind, Mutex, Status};

use crate::common::{assert_one_line, isolate, ms, secs, warnings};

fn daily() -> Schedule {
    Schedule::every(DAY).unwrap()
}

async fn run(job: &Mutex) -> Outcome<Result<(), ()>> {
    job.run_once(&daily(), async |_| Ok(())).await.unwrap()
}

#[tokio::test]
async fn early_call_that_loses_its_lock_leaves_the_tick_to_the_next_call() {
    let world = World::new();
    let locks = world.locks();
    let (job, schedule) = (locks.mutex("job"), daily());
    assert!(matches!(run(&job).await, Outcome::Ran(_)));
    world.advance(DAY.saturating_sub(secs(3))).await;
    let early = job.run_once(&schedule, async |_| -> Result<(), ()> { panic!("it has no lock") });
    let loss = async {
        world.advance(secs(1)).await;
        assert!(world.lose("job"));
        world.revalidate();
        world.advance(secs(3)).await;
    };
    let error = join(early, loss).await.0.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Lost && error.to_string().contains("before the job could start"),
        "{error}"
    );
    assert!(matches!(run(&job).await, Outcome::Ran(_)));
    assert_eq!(locks.history("job").await.unwrap().runs().len(), 2);
}

#[tokio::test]
async fn time_limit_that_cannot_be_recorded_warns_that_the_job_may_run_again() {
    isolate!();
    let warnings = warnings();
    // The attempts to record it end with a short lease, and before a long one.
    for ttl in [secs(3), secs(30)] {
        let world = World::new();
        let limited = world.locks().mutex("job").ttl(ttl).max_hold(secs(2));
        let Begun::Due(stuck, _run) = limited.begin_once(&daily()).await.unwrap() else {
            panic!("it is due")
        };
        world.advance(ms(1900)).await;
        world.unavailable(true);
        world.advance(secs(10)).await;
        assert_eq!(stuck.status(), Status::Lost);
        let mut lines = warnings();
        lines.retain(|line| line.contains("may run again"));
        assert_one_line(&lines, &["reached its maximum hold", "lock=job"]);
        world.unavailable(false);
        world.advance(ttl).await;
        assert!(matches!(run(&world.locks().mutex("job")).await, Outcome::Ran(_)));
    }
}
