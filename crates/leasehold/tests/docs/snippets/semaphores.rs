//! The code of `docs/reference/semaphores.md`.

use leasehold::{ErrorKind, Owner, Status};

#[tokio::test]
async fn permits_are_counted() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let resizing = locks.semaphore("resize", 4);
    let thumbnail = resizing.acquire().await?;
    let video = resizing.acquire_many(3).await?; // all three or none
    assert_eq!(resizing.try_acquire().await.unwrap_err().kind(), ErrorKind::Busy);

    thumbnail.unlock().await?;
    resizing.run(async |permit| println!("resizing with token {}", permit.fencing_token())).await?;
    drop(video);
    Ok(())
}

#[tokio::test]
async fn readers_share_and_the_writer_follows() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let prices = locks.rw_lock("prices");
    let (report, export) = (prices.read().await?, prices.read().await?);
    assert_eq!(prices.try_write().await.unwrap_err().kind(), ErrorKind::Busy);

    let last_read = export.fencing_token();
    drop((report, export));
    let import = prices.write().await?;
    assert!(import.fencing_token() > last_read);
    Ok(())
}

#[tokio::test]
async fn waiting_for_oneself_is_a_deadlock() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let prices = locks.rw_lock("prices");
    let _reader = prices.read().await?;
    assert_eq!(prices.write().await.unwrap_err().kind(), leasehold::ErrorKind::Deadlock);
    Ok(())
}

#[tokio::test]
async fn set_has_a_token_per_name() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let guards = locks.all(["lock:account:17", "lock:account:3"]).lock().await?; // any order
    let tokens = guards.fencing_tokens(); // one per name, in the order given
    for (name, released) in guards.unlock().await {
        println!("{name}: {:?}", released?);
    }
    assert_eq!(tokens.len(), 2);
    Ok(())
}

#[tokio::test]
async fn owner_holds_two_locks() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let order = Owner::new("checkout 17"); // a label plus a random suffix
    let stock = locks.mutex("lock:stock:7").owner(&order).lock().await?;
    let account = locks.mutex("lock:account:3").owner(&order).lock().await?; // may be ErrorKind::Deadlock
    assert_eq!([stock.status(), account.status()], [Status::Held; 2]);
    Ok(())
}

#[tokio::test]
async fn key_maps_to_a_stripe() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let coupons = locks.striped("lock:coupon", 16);
    let guard = coupons.stripe_for("SPRING-17").lock().await?; // lock:coupon:0 to lock:coupon:15
    assert!(guard.name().as_bytes().starts_with(b"lock:coupon:"));
    Ok(())
}
