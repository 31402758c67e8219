use super::*;

fn registered_claim(waiting: &WaiterTable) -> Claim {
    let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
    waiting.register(&claim, false).unwrap();
    waiting.channel_of(claim.id);
    claim
}

fn nothing_held() -> LockState {
    LockState { holder: None, left: None, session: 1 }
}

fn push_grant(waiting: &WaiterTable, session: u64, claim: &Claim) {
    waiting.pushed(b"", session, format!("1 {} 7 30000 1 a", claim.id).as_bytes());
}

#[test]
fn grant_on_a_new_connection_is_not_a_duplicate() {
    let waiting = WaiterTable::new("push");
    let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
    let granted_by_reply = |session| {
        waiting.connected(session);
        waiting.register(&claim, false).unwrap();
        waiting.register(&claim, true).unwrap();
        waiting.granted(claim.id);
    };
    granted_by_reply(1);
    push_grant(&waiting, 1, &claim);
    assert_eq!(waiting.remembered(), 0, "the message duplicates the reply");
    granted_by_reply(2);
    // Another server, where the claim is still queued.
    waiting.connected(3);
    push_grant(&waiting, 3, &claim);
    assert_eq!(waiting.collect().orphans, [(claim.name.clone(), claim.id)], "the grant is released");
}

#[test]
fn late_message_does_not_release_a_grant_that_was_confirmed_by_resubmitting() {
    let waiting = WaiterTable::new("push");
    waiting.connected(1);
    let claim = registered_claim(&waiting);
    let grant = Grant { token: crate::types::FencingToken::new(7), ttl: claim.ttl, session: 1 };
    waiting.holds(claim.id, grant, clock::read());
    assert!(matches!(waiting.take_event(claim.id), Some(Woken::Granted { .. })));
    waiting.register(&claim, false).unwrap();
    waiting.granted(claim.id);
    push_grant(&waiting, 1, &claim);
    assert_eq!(waiting.collect().orphans, []);
}

#[test]
fn returning_waiter_ignores_a_grant_that_was_released_as_an_orphan() {
    let waiting = WaiterTable::new("push");
    let claim = registered_claim(&waiting);
    let grant = Grant { token: crate::types::FencingToken::new(7), ttl: claim.ttl, session: 1 };
    let sent = Now { boot: clock::now().minus(ATTEMPT_RESOLUTION), ..clock::read() };
    waiting.table().waiters.get_mut(&claim.id).unwrap().dormant = true;
    waiting.orphaned(&claim.name, claim.id);
    // Another waiter's refresh still saw the grant. Its reply comes before or after the caller returns.
    waiting.holds(claim.id, grant, sent);
    waiting.orphan_released(claim.id, false);
    waiting.register(&claim, false).unwrap();
    waiting.holds(claim.id, grant, sent);
    assert!(waiting.take_event(claim.id).is_none());
}

#[test]
fn hand_off_during_a_long_refresh_does_not_cause_another() {
    let waiting = WaiterTable::new("push");
    let first = registered_claim(&waiting);
    waiting.refresh_all();
    let refresh = waiting.collect().due.remove(0).attempt.number;
    for _ in 0..100 {
        waiting.table().attempt(clock::read(), Duration::ZERO);
        let later = Claim::new(first.name.clone(), clock::claim_id(), first.ttl);
        waiting.queued(&later, &waiting.register(&later, false).unwrap(), (1, 0), &nothing_held());
    }
    waiting.pushed(b"", 0, format!("1 {} 7 30000 {refresh} a", first.id).as_bytes());
    assert!(matches!(waiting.take_event(first.id), Some(Woken::Granted { .. })));
}

#[test]
fn waiter_queued_with_an_old_channel_resubmits() {
    let waiting = WaiterTable::new("node");
    waiting.connected(1);
    let claim = registered_claim(&waiting);
    waiting.queued(&claim, &Attempt { number: 1, ..Attempt::default() }, (1, 0), &nothing_held());
    waiting.refresh_all();
    let due = waiting.collect().due.remove(0);
    waiting.set_channel(1, waiting.channel_in(7));
    // It has moved up in the meantime.
    waiting.refreshed(&due, &[0], &nothing_held());
    assert!(matches!(waiting.take_event(claim.id), Some(Woken::Look)));
    // Every refresh repeats the event until the claim is submitted with the new channel.
    let due = || {
        waiting.refresh_all();
        waiting.collect().due.remove(0)
    };
    waiting.refreshed(&due(), &[0], &nothing_held());
    assert!(matches!(waiting.take_event(claim.id), Some(Woken::Look)));
    waiting.register(&claim, true).unwrap();
    assert_eq!(waiting.channel_of(claim.id), waiting.channel_in(7));
    waiting.refreshed(&due(), &[0], &nothing_held());
    assert!(!matches!(waiting.take_event(claim.id), Some(Woken::Look)));
}

#[test]
fn grant_from_a_reply_is_remembered_while_its_message_can_arrive() {
    let waiting = WaiterTable::new("node");
    waiting.connected(1);
    waiting.set_channel(1, waiting.channel_in(7));
    waiting.set_listener(1, 2);
    let claim = registered_claim(&waiting);
    waiting.register(&claim, true).unwrap();
    waiting.granted(claim.id);
    // An earlier health check says nothing about a later message.
    waiting.listener_checked(2, Instant::since_boot(Duration::ZERO));
    waiting.collect();
    push_grant(&waiting, 2, &claim);
    assert_eq!(waiting.collect().orphans, []);
    waiting.register(&claim, false).unwrap();
    waiting.register(&claim, true).unwrap();
    waiting.granted(claim.id);
    waiting.listener_checked(2, clock::now().plus(Duration::from_millis(1)));
    waiting.collect();
    assert_eq!(waiting.remembered(), 0);
    waiting.disconnected(2);
    // On a closed connection the message is only a hint, so nothing is released.
    push_grant(&waiting, 2, &claim);
    assert_eq!(waiting.collect().orphans, []);
}

#[test]
fn late_plain_message_releases_nothing_after_switching_to_a_listener() {
    let waiting = WaiterTable::new("node");
    waiting.connected(1);
    let claim = registered_claim(&waiting);
    waiting.register(&claim, true).unwrap();
    waiting.granted(claim.id);
    // Switch to a listener, which passes a health check.
    waiting.set_channel(1, waiting.channel_in(7));
    waiting.set_listener(1, 2);
    waiting.listener_checked(2, clock::now().plus(Duration::from_millis(1)));
    assert_eq!(waiting.collect().orphans, []);
    // This message was sent earlier, on the command connection.
    push_grant(&waiting, 1, &claim);
    assert_eq!(waiting.collect().orphans, [], "the claim holds the lock");
}

#[test]
fn resubscribing_does_not_count_as_a_health_check() {
    let waiting = WaiterTable::new("node");
    waiting.connected(1);
    waiting.set_channel(1, waiting.channel_in(7));
    waiting.set_listener(1, 2);
    let claim = registered_claim(&waiting);
    waiting.register(&claim, true).unwrap();
    waiting.granted(claim.id);
    // The first subscriber gave up, and another retries.
    wait_for_clock_tick();
    waiting.set_listener(1, 2);
    waiting.collect();
    push_grant(&waiting, 2, &claim);
    assert_eq!(waiting.collect().orphans, [], "the message was still in flight");
}

#[test]
fn late_subscription_of_an_old_connection_is_ignored() {
    let waiting = WaiterTable::new("node");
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
    assert!(matches!(waiting.take_event(claim.id), Some(Woken::Granted { .. })), "it came over the listener");
    waiting.register(&claim, false).unwrap();
    waiting.register(&claim, true).unwrap();
    waiting.granted(claim.id);
    waiting.listener_checked(4, clock::now().plus(Duration::from_millis(1)));
    waiting.collect();
    assert_eq!(waiting.remembered(), 0, "the grant is eventually forgotten");
}

fn wait_for_clock_tick() {
    let now = clock::now();
    while clock::now() <= now {
        std::hint::spin_loop();
    }
}

#[test]
fn refreshes_fall_on_ticks_and_are_never_late() {
    let at = |ms| Instant::since_boot(Duration::from_millis(ms));
    let queue = Queue::new(Duration::from_secs(30), at(0));
    for (wall, due) in [(7_000, 3_000), (7_001, 2_999), (7_049, 2_951), (7_050, 3_000)] {
        assert_eq!(queue.next_refresh(Now { boot: at(0), wall: Duration::from_millis(wall) }), at(due));
    }
}
