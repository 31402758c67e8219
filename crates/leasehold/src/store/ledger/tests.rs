use futures_util::FutureExt as _;

use super::*;
use crate::clock::Instant;
use crate::types::{Error, ErrorKind, FencingToken, Holder, Name, Ticket};

const TTL: Duration = Duration::from_secs(30);
const GRANT: Grant = Grant { token: FencingToken::new(7), ttl: TTL, session: 1 };

fn claim() -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), TTL).with_queue(true)
}

fn begin<'a>(ledger: &'a Ledger, claim: &'a Claim) -> Result<Acquiring<'a>> {
    ledger.acquire(claim).now_or_never().unwrap()
}

fn queued(claim: &Claim) -> Acquired {
    Acquired::Queued(Ticket::new(claim).with_ahead(0))
}

#[test]
fn id_is_usable_again_only_after_an_answered_release() {
    let (ledger, claim) = (Ledger::default(), claim());
    let held = Held::new(&claim, &GRANT);
    let release = ledger.release(&held);
    assert!(begin(&ledger, &claim).unwrap_err().needs_new_claim(), "while it is in flight");
    release.answered(Ok(Released::Released)).unwrap();
    assert_eq!(ledger.book().table.len(), 0);
    let _ = begin(&ledger, &claim).unwrap().answered(Ok(Acquired::Granted(GRANT))).unwrap();
    drop(ledger.release(&held));
    ledger.release(&held).answered(Ok(Released::Released)).unwrap();
    assert!(begin(&ledger, &claim).unwrap_err().needs_new_claim(), "the first release may still arrive");
}

#[test]
fn second_acquire_waits_for_the_first() {
    let (ledger, claim) = (Ledger::default(), claim());
    let first = begin(&ledger, &claim).unwrap();
    assert!(ledger.acquire(&claim).now_or_never().is_none());
    drop(first);
    assert_eq!(ledger.book().followers.len(), 0, "it was woken");
    assert!(begin(&ledger, &claim).is_ok());
}

#[test]
fn message_releases_only_a_claim_that_nobody_relies_on() {
    let (ledger, claim) = (Ledger::default(), claim());
    assert!(!ledger.accept(claim.id, &GRANT), "an unknown claim may just have been reaped");
    let _ = begin(&ledger, &claim).unwrap().answered(Ok(queued(&claim))).unwrap();
    assert!(!ledger.reap(claim.id, false), "its caller still waits");
    assert!(ledger.accept(claim.id, &GRANT));
    assert!(!ledger.reap(claim.id, true), "its caller has the grant");
    let _ = begin(&ledger, &claim).unwrap().answered(Ok(queued(&claim))).unwrap();
    let resent = begin(&ledger, &claim).unwrap();
    assert!(ledger.reap(claim.id, true));
    ledger.reaped(claim.id, true);
    assert!(!ledger.accept(claim.id, &GRANT));
    assert!(resent.answered(Ok(Acquired::Granted(GRANT))).unwrap_err().needs_new_claim());
}

#[test]
fn claims_that_are_never_released_are_forgotten_and_queued_ones_last() {
    let (mut table, start) = (Table::default(), Instant::since_boot(Duration::ZERO));
    let handed = clock::claim_id();
    table.update((handed, TTL), || start, |state| state.handed_off(&GRANT));
    for second in 0..3000 {
        let now = start.plus(Duration::from_secs(second));
        table.update((clock::claim_id(), TTL), || now, |state| state.granted(&GRANT));
    }
    assert!(table.len() <= 256 && table.get(handed).is_some(), "{}", table.len());
}

/// Random calls, against a model that only records what may be on the wire or in the store.
#[test]
fn no_grant_follows_a_release_that_may_arrive_and_releases_cover_every_request() {
    for seed in 0..2000 {
        let (mut random, ledger, claim) = (fastrand::Rng::with_seed(seed), Ledger::default(), claim());
        let (mut acquire, mut release) = (None::<Acquiring<'_>>, None::<Releasing<'_>>);
        let (mut late_acquire, mut late_release, mut is_queued, mut overlapped) =
            (false, false, false, false);
        for _ in 0..12 {
            match (random.bool(), random.u8(..5)) {
                (true, _) if acquire.is_none() => {
                    acquire = begin(&ledger, &claim).ok();
                    assert!(acquire.is_none() || !late_release && release.is_none(), "seed {seed}");
                    overlapped = false;
                }
                (true, 0) => (acquire, late_acquire) = (None, true),
                (true, outcome) => {
                    let reply = match outcome {
                        1 => Err(Error::new(ErrorKind::Unknown, "no reply")),
                        2 => Ok(Acquired::Busy(Holder::default())),
                        3 => Ok(queued(&claim)),
                        _ => Ok(Acquired::Granted(GRANT)),
                    };
                    late_acquire |= outcome == 1;
                    is_queued = outcome == 3 || is_queued && outcome != 4;
                    let reply = acquire.take().unwrap().answered(reply);
                    assert!(reply.is_err() || !overlapped, "seed {seed}");
                }
                (false, _) if release.is_none() => {
                    let held = &release.insert(ledger.release(&Held::new(&claim, &GRANT))).held;
                    let may_arrive = late_acquire || acquire.is_some();
                    assert!(held.suspect || !may_arrive, "seed {seed}");
                    assert!(held.waiting || !(may_arrive || is_queued), "seed {seed}");
                    overlapped = true;
                }
                (false, 0) => (release, late_release) = (None, true),
                (false, _) => {
                    release.take().unwrap().answered(Ok(Released::Released)).unwrap();
                    (late_acquire, is_queued) = (false, false);
                }
            }
        }
    }
}

#[test]
fn diagram_of_a_claim_has_exactly_its_transitions() {
    let claim = claim();
    let replies = [Acquired::Granted(GRANT), queued(&claim), Acquired::Busy(Holder::default())];
    let name = |state: &ClaimState| format!("{:?}", state.standing()).split('(').next().unwrap().to_owned();
    let (mut unvisited, mut found) = (vec![ClaimState::default()], std::collections::BTreeSet::new());
    while let Some(from) = unvisited.pop() {
        let mut next = [from; 6];
        for (state, reply) in next.iter_mut().zip(&replies) {
            state.sending(&claim).unwrap();
            state.answered(&Ok(reply.clone()));
        }
        next[3].handed_off(&GRANT);
        next[4].lost(Some(GRANT.token));
        next[5].release(false);
        next[5].released(Some(&Ok(Released::Released)));
        let is_new = |to: &ClaimState| found.insert(format!("{} --> {}", name(&from), name(to)));
        unvisited.extend(next.into_iter().filter(|to| name(to) != name(&from)).filter(is_new));
    }
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../ARCHITECTURE.md")).unwrap();
    let mut from = "";
    let drawn = page.lines().filter_map(|line| line.split_once(" --> ")).map(|(left, right)| {
        from = left.split_whitespace().next().unwrap_or(from);
        format!("{from} --> {}", right.split_whitespace().next().unwrap())
    });
    assert_eq!(found, drawn.collect());
}
