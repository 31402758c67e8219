//! The futures own their handles, and hold their work once.

use std::future::pending;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use leasehold::NoneIfBusy;
use leasehold::once::{DAY, Schedule};
use tokio::spawn;

use crate::common::{memory, secs};

#[tokio::test]
async fn future_outlives_its_handle() -> anyhow::Result<()> {
    let locks = memory().1;
    tokio::select! {
        guard = locks.mutex("a").lock() => drop(guard?),
        () = pending() => {}
    }
    assert_eq!(
        try_join_all(["a", "b"].map(|name| locks.mutex(name).run(async move |_| name))).await?,
        ["a", "b"]
    );
    assert!(spawn(locks.mutex("a").lock_for(secs(60)).map(NoneIfBusy::none_if_busy)).await??.is_some());
    assert!(spawn(locks.semaphore("a", 2).try_acquire().map(NoneIfBusy::none_if_busy)).await??.is_some());
    assert_eq!(spawn(locks.rw_lock("a").run_read(async |_| 1)).await??, 1);
    assert_eq!(spawn(locks.all(["a", "b"]).run(async |_| 2)).await??, 2);
    assert_eq!(spawn(locks.election("a").run_until(pending::<()>(), async |_| 3)).await??, Some(3));
    let job = locks.mutex("a").run_once(&Schedule::every(DAY)?, async |_| anyhow::Ok(4));
    assert_eq!(spawn(job).await??.into_result()?, Some(4));
    Ok(())
}

#[tokio::test]
async fn work_may_borrow_need_not_be_send_and_can_name_its_type() {
    let (mutex, text) = (memory().1.mutex("a"), std::rc::Rc::<str>::from("text"));
    assert_eq!(mutex.run::<&str>(async |_| &*text).await.unwrap(), "text");
}

#[tokio::test]
async fn large_work_does_not_grow_with_each_layer() -> anyhow::Result<()> {
    const SIZE: usize = 64 * 1024;
    #[expect(clippy::large_stack_arrays, reason = "the subject of the test")]
    let (locks, daily, buffer) = (memory().1, Schedule::every(DAY)?, [1_u8; SIZE]);
    let copy = async move |_: &_| {
        tokio::task::yield_now().await;
        anyhow::Ok(std::hint::black_box(&buffer).len())
    };
    let (mutex, election) = (locks.mutex("a"), locks.election("b"));
    let nested = election.run_until(pending::<()>(), async |_| mutex.run_once(&daily, copy).await);
    let sizes = [size_of_val(&mutex.run(copy)), size_of_val(&election.run(copy)), size_of_val(&nested)];
    assert!(sizes.iter().all(|size| *size < SIZE), "{sizes:?}");
    assert_eq!(nested.await?.unwrap()?.into_result()?, Some(SIZE));
    Ok(())
}
