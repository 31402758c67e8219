use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;

use super::*;
use crate::clock::collections::HashSet;
use crate::types::arbitrary::check;
use crate::types::{Claim, FencingToken, Grant, Name};

const PATIENCE: Duration = Duration::from_secs(7);

type Plain = SharedTable<Table<(), ()>>;

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), Duration::from_secs(30))
}

fn granted(token: u64) -> News {
    News::Granted(Grant { token: FencingToken::new(token), ttl: PATIENCE, session: 0 }, clock::read())
}

fn queue(shared: &Plain, claim: &Claim) {
    shared.lock().register(claim, clock::now(), PATIENCE, ()).0.learn(News::Queued);
}

/// Records whether it was woken while the table was unlocked.
struct Caller(Arc<Plain>, AtomicBool);

impl Wake for Caller {
    fn wake(self: Arc<Self>) {
        self.1.store(self.0.0.try_lock().is_ok(), Ordering::Relaxed);
    }
}

#[test]
fn grant_wakes_its_caller_outside_the_lock_and_is_reported_once() {
    let (shared, claim) = (Arc::new(Plain::default()), claim("a"));
    queue(&shared, &claim);
    let caller = Arc::new(Caller(shared.clone(), AtomicBool::new(false)));
    let ticket = Ticket::new(&claim);
    let mut wait = pin!(shared.wait_for_grant(&ticket));
    assert!(wait.as_mut().poll(&mut Context::from_waker(&caller.clone().into())).is_pending());
    let late = clock::now().plus(2 * PATIENCE);
    assert!(shared.lock().abandon_if_unwanted(claim.id, late).is_none(), "somebody waits");
    shared.lock().tell(claim.id, granted(7));
    assert!(caller.1.load(Ordering::Relaxed));
    assert!(matches!(wait.now_or_never(), Some(Woken::Granted { .. })));
    assert!(matches!(shared.wait_for_grant(&ticket).now_or_never(), Some(Woken::Look)));
}

#[test]
fn call_of_an_earlier_wait_leaves_a_reused_id_alone() {
    let (shared, claim) = (Plain::default(), claim("a"));
    queue(&shared, &claim);
    let ticket = Ticket::new(&claim);
    let mut wait = pin!(shared.wait_for_grant(&ticket));
    let mut poll = || wait.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending());
    shared.lock().remove(claim.id);
    queue(&shared, &claim);
    assert!(matches!(poll(), Poll::Ready(Woken::Look)));
    assert!(shared.lock().abandon_if_unwanted(claim.id, clock::now().plus(2 * PATIENCE)).is_some());
}

/// All that a waiter was told since it was registered and has not passed on.
#[derive(Clone, Copy, Default)]
struct Told {
    lock: usize,
    at: u64,
    token: Option<u64>,
    is_unsure: bool,
    has_moved: bool,
    is_abandoned: bool,
}

/// Takes a waiter's news, and checks that it is the most important of what it was told.
fn assert_takes(table: &mut Table<(), ()>, id: ClaimId, model: &mut Option<Told>) {
    match (table.take(id), model.as_mut().filter(|told| !told.is_abandoned)) {
        (woken, None) => assert!(matches!(woken, Some(Woken::Look)), "{woken:?}"),
        (Some(Woken::Granted { grant, .. }), Some(told)) => {
            assert_eq!(Some(grant.token.get()), told.token);
            *model = None;
        }
        (woken, Some(told)) => {
            assert_eq!(told.token, None);
            assert_eq!(matches!(woken, Some(Woken::Look)), told.is_unsure);
            assert_eq!(woken.is_some(), told.is_unsure || told.has_moved);
            (told.is_unsure, told.has_moved) = (false, false);
        }
    }
}

#[test]
fn random_news_reaches_only_wanted_waiters_and_locks_list_exactly_those() {
    let names = ["a", "b"].map(|name| Name::new(name).unwrap());
    check(200, |random| {
        let (mut table, claims) = (Table::<(), ()>::default(), ["a"; 3].map(claim));
        let mut model = [None::<Told>; 3];
        for second in 0..60 {
            let (now, number) = (Instant::since_boot(Duration::from_secs(second)), random.usize(..3));
            let (id, told) = (claims[number].id, &mut model[number]);
            match random.u8(..8) {
                0 | 1 => {
                    let lock = random.usize(..2);
                    let claim = Claim::new(names[lock].clone(), id, PATIENCE);
                    table.register(&claim, now, PATIENCE, ()).0.learn(News::Queued);
                    *told = Some(Told { lock, at: second, ..Told::default() });
                }
                2 => {
                    table.tell(id, News::Moved);
                    *told = told.map(|told| Told { has_moved: true, ..told });
                }
                3 => {
                    table.tell(id, News::Unsure);
                    *told = told.map(|told| Told { is_unsure: true, ..told });
                }
                4 => {
                    table.tell(id, granted(second));
                    *told = told.map(|told| Told { token: Some(second), ..told });
                }
                5 => {
                    let is_abandoned = told.is_some_and(|told| second >= told.at + PATIENCE.as_secs());
                    assert_eq!(table.abandon_if_unwanted(id, now).is_some(), is_abandoned);
                    *told = told.map(|told| Told { is_abandoned, ..told });
                }
                6 => assert_eq!(table.remove(id).is_some(), told.take().is_some()),
                _ => assert_takes(&mut table, id, told),
            }
            for (lock, name) in names.iter().enumerate() {
                let waits = |told: &Option<Told>| told.is_some_and(|it| it.lock == lock && !it.is_abandoned);
                let expected: HashSet<_> =
                    claims.iter().zip(&model).filter(|(_, told)| waits(told)).map(|(it, _)| it.id).collect();
                assert_eq!(table.lock_mut(name).is_some(), !expected.is_empty());
                assert_eq!(table.claims_for(name).into_iter().collect::<HashSet<_>>(), expected);
            }
        }
    });
}
