//! The code of `docs/reference/several.md`.

use leasehold::{Owner, Status};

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
