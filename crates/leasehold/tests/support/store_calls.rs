//! Calls of `Store` methods that panic on an unexpected outcome.

use std::sync::Arc;

use leasehold::Released;
use leasehold::admin::{Holder, LockView, Query};
use leasehold::store::{Acquired, Claim, Grant, Held, Name, Renewal, Store, Ticket};

pub(crate) async fn granted(store: &Arc<impl Store + ?Sized>, claim: &Claim) -> Grant {
    match store.acquire(claim).await.unwrap() {
        Acquired::Granted(grant) => grant,
        other => panic!("not granted: {other:?}"),
    }
}

pub(crate) async fn hold(store: &Arc<impl Store + ?Sized>, claim: &Claim) -> Held {
    Held::new(claim, &granted(store, claim).await)
}

pub(crate) async fn busy(store: &Arc<impl Store + ?Sized>, claim: &Claim) -> Holder {
    match store.acquire(claim).await.unwrap() {
        Acquired::Busy(holder) => holder,
        other => panic!("not busy: {other:?}"),
    }
}

pub(crate) async fn queued(store: &Arc<impl Store + ?Sized>, claim: &Claim) -> Ticket {
    match store.acquire(claim).await.unwrap() {
        Acquired::Queued(ticket) => ticket,
        other => panic!("not waiting: {other:?}"),
    }
}

pub(crate) async fn renew(store: &Arc<impl Store + ?Sized>, held: &Held) -> Renewal {
    store.renew(std::slice::from_ref(held)).await.remove(0).unwrap()
}

pub(crate) async fn view(store: &Arc<impl Store + ?Sized>, name: &Name) -> LockView {
    store.inspect(&Query::One(name.clone())).await.unwrap().items.remove(0)
}

pub(crate) async fn release(store: &Arc<impl Store + ?Sized>, held: &Held) {
    assert_eq!(store.release(held).await.unwrap(), Released::Released, "{held:?}");
}
