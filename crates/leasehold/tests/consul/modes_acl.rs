//! Readers and permits under ACLs. Consul omits unreadable keys from a tree without an error.

use std::sync::Arc;

use leasehold::ErrorKind;
use leasehold::store::Mode::{Exclusive, Shared};
use leasehold::store::{Renewal, Store};
use leasehold::stores::consul::ConsulStore;
use leasehold_chaos::consul::{ConsulAgent, MASTER_TOKEN};
use pollster::block_on;

use crate::common::{LONG, open_store, until};
use crate::modes::{assert_no_keys, claim, keys, permits, try_take, wait_for};
use crate::support::faults::{connect, unlock};
use crate::support::store_calls::{hold, release, renew};

const SESSIONS: &str = r#"session_prefix "" { policy = "write" }"#;

fn url(agent: &ConsulAgent, token: &str) -> String {
    format!("consul://:{token}@127.0.0.1:{}/app?lock_delay=1s", agent.port())
}

async fn store_with(agent: &ConsulAgent, token: &str) -> Arc<ConsulStore> {
    open_store(&url(agent, token)).await.unwrap()
}

#[test]
fn documented_permissions_suffice_for_readers_and_permits() {
    let agent = ConsulAgent::builder().acl().start();
    let app =
        url(&agent, &agent.token("app", &format!(r#"{SESSIONS} key_prefix "app/" {{ policy = "write" }}"#)));
    let viewer = connect(&url(&agent, &agent.token("viewer", r#"key_prefix "app/" { policy = "read" }"#)));
    let _lost = try_take(&connect(&app), permits(2, 3)).unwrap();
    let waiters = [Shared, Exclusive, permits(2, 3)].map(|mode| wait_for(&connect(&app), mode));
    let view = block_on(viewer.show("a")).unwrap();
    assert_eq!((view.holders().count(), view.waiters), (1, 3));
    agent.destroy_session(&agent.session_of(&keys(&agent, "-member-")[0]).unwrap());
    for waiter in waiters {
        unlock(waiter.guard_within(LONG));
    }
    assert_no_keys(&agent);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_members_are_not_mistaken_for_missing_ones() {
    let agent = ConsulAgent::builder().acl().start();
    let store = store_with(&agent, MASTER_TOKEN).await;
    let document = r#"key "app/a/.lock" { policy = "write" } key_prefix "app/.gone/" { policy = "write" }"#;
    for (name, rules) in [("nothing", ""), ("document", document)] {
        let blind = store_with(&agent, &agent.token(name, &format!("{SESSIONS} {rules}"))).await;
        for mode in [Shared, permits(2, 2)] {
            let held = hold(&store, &claim(mode)).await;
            let replies = [
                blind.acquire(&claim(Exclusive)).await.map(drop),
                blind.renew(std::slice::from_ref(&held)).await.remove(0).map(drop),
                blind.release(&held).await.map(drop),
                blind.revoke(&held, &claim(mode)).await.map(drop),
            ];
            let replies = replies.map(|reply| reply.map_err(|error| error.kind()));
            assert_eq!(replies, [Err(ErrorKind::Rejected); 4], "{name}, {mode}");
            assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)));
            release(&store, &held).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_for_a_single_lock_suffices_for_an_unrenewed_claim() {
    let agent = ConsulAgent::builder().acl().start();
    let rules = format!(r#"{SESSIONS} key_prefix "app/a/" {{ policy = "write" }}"#);
    let store = store_with(&agent, &agent.token("single", &rules)).await;
    let mut held = hold(&store, &claim(Exclusive).with_renewals(false)).await;
    held.suspect = true;
    release(&store, &held).await;
    assert_no_keys(&agent);
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_that_may_not_join_the_queue_is_forgotten() {
    let agent = ConsulAgent::builder().acl().start();
    let store = store_with(&agent, MASTER_TOKEN).await;
    let rules = r#"key "app/a/.lock" { policy = "write" } key_prefix "app/.gone/" { policy = "write" }"#;
    let blind = store_with(&agent, &agent.token("document", &format!("{SESSIONS} {rules}"))).await;
    let _held = hold(&store, &claim(Exclusive)).await;
    // A waiting reader makes later claims queue.
    let _reader = store.acquire(&claim(Shared).with_queue(true)).await.unwrap();
    // The store remembers a lock for the claim's TTL.
    let mut denied = claim(Exclusive).with_queue(true);
    denied.ttl = blind.guarantees().least_ttl;
    let error = blind.acquire(&denied).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    until("the lock is forgotten", || blind.remembered().1 == 0).await;
}
