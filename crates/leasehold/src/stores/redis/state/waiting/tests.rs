use std::time::Duration;

use futures_util::FutureExt as _;

use super::*;
use crate::clock::Now;
use crate::types::{Grant, Name};

fn table(kind: &'static str) -> Waiters {
    Waiters::new(kind, Arc::default())
}

fn registered_claim(waiting: &Waiters) -> Claim {
    let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
    waiting.register(&claim, false);
    waiting.channel_of(claim.id);
    claim
}

fn news(waiting: &Waiters, claim: &Claim) -> Option<Woken> {
    waiting.wait_for_grant(&Ticket::new(claim)).now_or_never()
}

fn nothing_held() -> Occupancy {
    Occupancy { holder: None, left: None, session: 1 }
}

fn push_grant(waiting: &Waiters, session: u64, claim: &Claim) {
    waiting.pushed(b"", session, format!("1 {} 7 30000 1 a", claim.id).as_bytes());
}

#[test]
fn message_releases_a_grant_only_while_its_claim_is_not_in_use() {
    let waiting = table("push");
    waiting.connected(1);
    let claim = registered_claim(&waiting);
    let grant = Grant { token: crate::types::FencingToken::new(7), ttl: claim.ttl, session: 1 };
    // The grant came in a reply, which overtook its message.
    waiting.forget(claim.id);
    let call = pollster::block_on(waiting.ledger.acquire(&claim)).unwrap();
    assert!(call.answered(Ok(crate::types::Acquired::Granted(grant))).is_ok());
    push_grant(&waiting, 1, &claim);
    assert_eq!(waiting.remembered(), 0, "the message duplicates the reply");
    let release = waiting.ledger.release(&crate::types::Held::new(&claim, &grant));
    release.answered(Ok(crate::types::Released::Released)).unwrap();
    // Another server, where the claim is still queued.
    waiting.connected(2);
    push_grant(&waiting, 1, &claim);
    assert_eq!(waiting.collect().orphans, [], "on a closed connection the message is only a hint");
    push_grant(&waiting, 2, &claim);
    assert_eq!(waiting.collect().orphans, [(claim.name.clone(), claim.id)], "the grant is released");
}

#[test]
fn reused_id_ignores_the_news_of_its_earlier_wait() {
    let waiting = table("push");
    let claim = registered_claim(&waiting);
    let grant = Grant { token: crate::types::FencingToken::new(7), ttl: claim.ttl, session: 1 };
    let refreshed_at = Now { boot: clock::now().minus(Duration::from_nanos(1)), ..clock::read() };
    waiting.queued(&claim, &Attempt { number: 1, ..Attempt::default() }, (0, 17), &nothing_held());
    waiting.forget(claim.id);
    assert!(waiting.register(&claim, false).number > 1);
    waiting.holds(claim.id, grant, refreshed_at);
    push_grant(&waiting, 0, &claim);
    assert!(news(&waiting, &claim).is_none());
}

#[test]
fn hand_off_during_a_long_refresh_does_not_cause_another() {
    let waiting = table("push");
    let first = registered_claim(&waiting);
    waiting.refresh_all();
    let refresh = waiting.collect().due.remove(0).attempt.number;
    for _ in 0..100 {
        waiting.book.lock().attempts.begin(clock::read());
        let later = Claim::new(first.name.clone(), clock::claim_id(), first.ttl);
        waiting.queued(&later, &waiting.register(&later, false), (1, 0), &nothing_held());
    }
    waiting.pushed(b"", 0, format!("1 {} 7 30000 {refresh} a", first.id).as_bytes());
    assert!(matches!(news(&waiting, &first), Some(Woken::Granted { .. })));
}

#[test]
fn waiter_queued_with_an_old_channel_resubmits() {
    let waiting = table("node");
    waiting.connected(1);
    let claim = registered_claim(&waiting);
    waiting.queued(&claim, &Attempt { number: 1, ..Attempt::default() }, (1, 0), &nothing_held());
    waiting.refresh_all();
    let due = waiting.collect().due.remove(0);
    waiting.set_channel(1, waiting.channel_in(7));
    // It has moved up in the meantime.
    waiting.refreshed(&due, &[0], &nothing_held());
    assert!(matches!(news(&waiting, &claim), Some(Woken::Look)));
    // Every refresh repeats the event until the claim is submitted with the new channel.
    let due = || {
        waiting.refresh_all();
        waiting.collect().due.remove(0)
    };
    waiting.refreshed(&due(), &[0], &nothing_held());
    assert!(matches!(news(&waiting, &claim), Some(Woken::Look)));
    waiting.register(&claim, true);
    assert_eq!(waiting.channel_of(claim.id), waiting.channel_in(7));
    waiting.refreshed(&due(), &[0], &nothing_held());
    assert!(!matches!(news(&waiting, &claim), Some(Woken::Look)));
}

#[test]
fn late_subscription_of_an_old_connection_is_ignored() {
    let waiting = table("node");
    waiting.connected(1);
    waiting.connected(2);
    waiting.set_channel(2, waiting.channel_in(7));
    waiting.set_listener(2, 4);
    // A subscription for the first connection completes late.
    waiting.set_channel(1, waiting.channel_in(9));
    waiting.set_listener(1, 3);
    assert_eq!(waiting.channel(), waiting.channel_in(7));
    let claim = registered_claim(&waiting);
    push_grant(&waiting, 4, &claim);
    assert!(matches!(news(&waiting, &claim), Some(Woken::Granted { .. })), "it came over the listener");
}

#[test]
fn refreshes_fall_on_ticks_and_are_never_late() {
    let at = |ms| Instant::since_boot(Duration::from_millis(ms));
    for (wall, due) in [(7_000, 3_000), (7_001, 2_999), (7_049, 2_951), (7_050, 3_000)] {
        let (mut queue, sent) = (Queue::default(), Now { boot: at(0), wall: Duration::from_millis(wall) });
        queue.begin_refresh(Duration::from_secs(30), 1, sent);
        assert_eq!(queue.due, at(due));
    }
}
