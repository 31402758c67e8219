//! A waiter that withdraws leaves the queue, but keeps a lock that it has been handed.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;

use leasehold::store::{Claim, Held, Name, Renewal, Store, Withdrawal};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Mode, clock};
use leasehold_chaos::on_every_store;

use crate::stores::with_store;
use crate::support::faults::HOUR;
use crate::support::store_calls::{busy, hold, queued, release, renew, view};

on_every_store! {
    [waiter_keeps_only_what_it_was_handed]; via with_store; gate sqlite redis postgres;
    except quorum: "it has only mutexes";
    except consul kubernetes: "they hand no lock to a waiter";
}

async fn waiter_keeps_only_what_it_was_handed(store: &Arc<dyn Store>) {
    let name = Name::new("a").unwrap();
    let claim = |mode| Claim::new(name.clone(), clock::claim_id(), HOUR).with_mode(mode);
    let enqueue = async |claim: &Claim| {
        Held::queued(claim, queued(store, &claim.clone().with_queue(true)).await.session)
    };
    for mode in [Mode::Exclusive, Mode::Shared, Mode::Permit { count: 1, of: 2 }] {
        let holder = hold(store, &claim(Mode::Exclusive)).await;
        let leaver = enqueue(&claim(mode)).await;
        let successor = claim(mode);
        let waiter = enqueue(&successor).await;
        assert_eq!(store.withdraw(&leaver).await.unwrap(), Withdrawal::Left);
        assert_eq!(view(store, &name).await.waiters, 1);

        release(store, &holder).await;
        let Withdrawal::Granted(grant) = store.withdraw(&waiter).await.unwrap() else {
            panic!("{mode} has left")
        };
        assert!(Some(grant.token) > holder.token);
        let again = store.withdraw(&waiter).await.unwrap();
        assert!(matches!(again, Withdrawal::Granted(again) if again.token == grant.token), "{again:?}");
        assert_eq!(busy(store, &claim(Mode::Exclusive)).await.id, Some(successor.id));
        let held = Held::new(&successor, &grant);
        assert!(matches!(renew(store, &held).await, Renewal::Renewed(_)));
        release(store, &held).await;
    }

    // A writer that leaves admits the readers behind it.
    hold(store, &claim(Mode::Shared)).await;
    let writer = enqueue(&claim(Mode::Exclusive)).await;
    enqueue(&claim(Mode::Shared)).await;
    assert_eq!(store.withdraw(&writer).await.unwrap(), Withdrawal::Left);
    assert_eq!(view(store, &name).await.holders().count(), 2);
}

#[tokio::test]
async fn memory() {
    waiter_keeps_only_what_it_was_handed(&(Arc::new(MemoryStore::new()) as _)).await;
}
