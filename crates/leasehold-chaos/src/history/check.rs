//! Judges a history: compatible holders, growing tokens, progress, and no unexplained loss or error.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use super::availability::is_needless_loss;
use super::event::{Caller, Event, Kind, Share};

/// A broken promise. Holds are named by their [`Kind::Granted`] events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// At this time, these holds were all promised the lock, and they do not fit together.
    Incompatible(u64, Vec<String>),
    /// The second grant follows the first, but its token is not larger.
    TokenOrder(String, String),
    /// These callers were not served in time after this moment.
    Stalled(u64, Vec<Caller>),
    /// A holder lost its lock although the store was available.
    NeedlessLoss(String),
    /// An error that no fault explains.
    Failed(String),
}

/// The result of [`check`].
#[derive(Debug, Default)]
pub struct Report {
    /// What went wrong.
    pub violations: Vec<Violation>,
    /// The number of grants.
    pub holds: usize,
    /// How often a holder rightly joined others.
    pub shared: usize,
    /// How often holders were incompatible within an admitted exception.
    pub excused: usize,
}

struct Hold<'a> {
    granted: &'a Event,
    share: Share,
    token: u64,
    asked: u64,
    leases: Vec<Range<u64>>,
    /// The end of time if the holder was killed.
    released: u64,
}

/// Checks a whole history.
pub fn check(events: &[Event]) -> Report {
    let mut report = Report::default();
    for (lock, holds) in holds_by_lock(events) {
        let void = |event: &Event| match event.kind {
            Kind::Void(of, until) if of == lock => Some(event.at..until),
            _ => None,
        };
        let voids: Vec<_> = events.iter().filter_map(void).collect();
        let (periods, mut unexcused) = (promised(&holds, &voids), Report::default());
        check_holders(&holds, &promised(&holds, &[]), &mut unexcused);
        let before = report.violations.len();
        check_holders(&holds, &periods, &mut report);
        report.excused += unexcused.violations.len().saturating_sub(report.violations.len() - before);
        check_tokens_of_rivals(&holds, &periods, &mut report);
        check_tokens_of_calls(&holds, &mut report);
        report.holds += holds.len();
    }
    for (index, event) in events.iter().enumerate() {
        if let Kind::Failed(text) = &event.kind {
            report.violations.push(Violation::Failed(text.clone()));
        }
        if is_needless_loss(events, index) {
            report.violations.push(Violation::NeedlessLoss(event.to_string()));
        }
        let callers = unserved(&events[index..]);
        if !callers.is_empty() {
            report.violations.push(Violation::Stalled(event.at, callers));
        }
    }
    report
}

/// The callers that the first event, a [`Kind::Due`], still waits for. A share that was left behind blocks
/// only a claim for the whole lock, so no caller of a lock is served until there has been such a grant.
pub fn unserved(events: &[Event]) -> Vec<Caller> {
    let Some(Event { at, kind: Kind::Due(by, callers) }) = events.first() else { return Vec::new() };
    let (mut waiting, mut never_whole) = (callers.clone(), callers.clone());
    for event in events.iter().filter(|event| (*at..=*by).contains(&event.at)) {
        if let Kind::Granted { caller, share, .. } = event.kind {
            waiting.retain(|other| *other != caller);
            if share == Share::Exclusive || matches!(share, Share::Permits(count, of) if count == of) {
                never_whole.retain(|other| other.lock != caller.lock);
            }
            if waiting.is_empty() && never_whole.is_empty() {
                break;
            }
        }
    }
    callers
        .iter()
        .copied()
        .filter(|caller| waiting.contains(caller) || never_whole.contains(caller))
        .collect()
}

/// Whether a caller of this client has a lease at `now`, and has not begun to release it.
pub fn holds_now(events: &[Event], client: usize, now: u64) -> bool {
    let mut ended = Vec::new();
    events.iter().rev().any(|event| match event.kind {
        Kind::Ended(caller) if caller.client == client && !ended.contains(&caller) => {
            ended.push(caller);
            false
        }
        Kind::Lease(caller, until) => caller.client == client && until > now && !ended.contains(&caller),
        _ => false,
    })
}

/// The holds of each lock, in the order of their events.
fn holds_by_lock(events: &[Event]) -> BTreeMap<usize, Vec<Hold<'_>>> {
    let mut locks: BTreeMap<usize, Vec<Hold<'_>>> = BTreeMap::new();
    let mut open = HashMap::new();
    for event in events {
        match event.kind {
            Kind::Granted { caller, share, token, asked } => {
                let holds = locks.entry(caller.lock).or_default();
                open.insert(caller, holds.len());
                holds.push(Hold {
                    granted: event,
                    share,
                    token,
                    asked,
                    leases: Vec::new(),
                    released: u64::MAX,
                });
            }
            Kind::Lease(caller, until) => {
                let index = *open.get(&caller).expect("a lease follows a grant");
                locks.entry(caller.lock).or_default()[index].leases.push(event.at..until);
            }
            Kind::Ended(caller) => {
                let index = open.remove(&caller).expect("a release follows a grant");
                locks.entry(caller.lock).or_default()[index].released = event.at;
            }
            Kind::Freed(client) => {
                for (caller, index) in open.extract_if(|caller, _| caller.client == client) {
                    locks.entry(caller.lock).or_default()[index].released = event.at;
                }
            }
            _ => {}
        }
    }
    locks
}

/// The periods in which each hold was promised its lock, by their start, with the index of the hold.
fn promised(holds: &[Hold<'_>], voids: &[Range<u64>]) -> Vec<(Range<u64>, usize)> {
    let mut periods: Vec<(Range<u64>, usize)> = Vec::new();
    for (index, hold) in holds.iter().enumerate() {
        for lease in &hold.leases {
            let voided = voids.iter().filter(|void| lease.end <= void.end).map(|void| void.start);
            let end = voided.fold(lease.end.min(hold.released), u64::min);
            match periods.last_mut() {
                _ if end <= lease.start => {}
                Some((last, of)) if *of == index && lease.start <= last.end => last.end = last.end.max(end),
                _ => periods.push((lease.start..end, index)),
            }
        }
    }
    periods.sort_by_key(|(period, _)| period.start);
    periods
}

/// Whether these shares can be held together.
fn fit(shares: &[Share]) -> bool {
    let permits =
        shares.iter().map(|share| if let Share::Permits(count, _) = share { Some(*count) } else { None });
    match (shares, permits.sum::<Option<u32>>()) {
        ([.., Share::Permits(_, of)], Some(taken)) => taken <= *of,
        _ => shares.len() == 1 || shares.iter().all(|share| *share == Share::Reader),
    }
}

fn check_holders(holds: &[Hold<'_>], periods: &[(Range<u64>, usize)], report: &mut Report) {
    let mut inside: Vec<(u64, &Hold<'_>)> = Vec::new();
    for (period, index) in periods {
        inside.retain(|(end, _)| *end > period.start);
        inside.push((period.end, &holds[*index]));
        if fit(&inside.iter().map(|(_, hold)| hold.share).collect::<Vec<_>>()) {
            report.shared += usize::from(inside.len() > 1);
        } else {
            let grants = inside.iter().map(|(_, hold)| hold.granted.to_string());
            report.violations.push(Violation::Incompatible(period.start, grants.collect()));
        }
    }
}

fn out_of_order(earlier: &Hold<'_>, later: &Hold<'_>) -> Option<Violation> {
    (earlier.token >= later.token)
        .then(|| Violation::TokenOrder(earlier.granted.to_string(), later.granted.to_string()))
}

/// Of two holds that exclude each other, the later has the larger token.
fn check_tokens_of_rivals(holds: &[Hold<'_>], periods: &[(Range<u64>, usize)], report: &mut Report) {
    let mut largest: HashMap<Share, &Hold<'_>> = HashMap::new();
    for (_, index) in periods {
        let hold = &holds[*index];
        let is_rival = |other: &&&Hold<'_>| other.granted != hold.granted && !fit(&[other.share, hold.share]);
        let rival = largest.values().filter(is_rival).max_by_key(|other| other.token);
        report.violations.extend(rival.and_then(|rival| out_of_order(rival, hold)));
        if largest.get(&hold.share).is_none_or(|other| other.token < hold.token) {
            largest.insert(hold.share, hold);
        }
    }
}

/// No token is issued twice, and a call gets a larger one than all calls that returned before it began. This
/// covers compatible holders, and no exception excuses it.
fn check_tokens_of_calls(holds: &[Hold<'_>], report: &mut Report) {
    let mut by_token: Vec<_> = holds.iter().collect();
    by_token.sort_by_key(|hold| std::cmp::Reverse(hold.token));
    report.violations.extend(by_token.windows(2).filter_map(|pair| out_of_order(pair[1], pair[0])));
    // Among the holds with larger tokens, the one that was granted first.
    let mut first: Option<&Hold<'_>> = None;
    for hold in by_token {
        let earlier = first.filter(|first| first.granted.at < hold.asked);
        report.violations.extend(earlier.and_then(|earlier| out_of_order(earlier, hold)));
        first = first.filter(|first| first.granted.at <= hold.granted.at).or(Some(hold));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(text: &str) -> Vec<Event> {
        text.split(';').map(|line| Event::parse(line.trim()).unwrap()).collect()
    }

    /// The kinds of violation in a history.
    fn found(text: &str) -> Vec<&'static str> {
        let name = |violation: &Violation| match violation {
            Violation::Incompatible(..) => "holders",
            Violation::TokenOrder(..) => "tokens",
            Violation::Stalled(..) => "stall",
            Violation::NeedlessLoss(_) => "loss",
            Violation::Failed(_) => "error",
        };
        let mut names: Vec<_> = check(&events(text)).violations.iter().map(name).collect();
        names.dedup();
        names
    }

    const NONE: [&str; 0] = [];

    /// A client's hold of lock 0 that was asked for at time 0. It is never released.
    fn held(client: usize, share: &str, token: u64, lease: Range<u64>) -> String {
        let Range { start, end } = lease;
        format!("{start} granted {client}.0.0 {share} {token} 0; {start} lease {client}.0.0 {end}")
    }

    #[test]
    fn only_compatible_shares_may_overlap() {
        for (shares, is_legal) in [
            (&["exclusive", "exclusive"][..], false),
            (&["exclusive", "reader"], false),
            (&["reader", "reader", "exclusive"], false),
            (&["reader", "reader", "reader"], true),
            (&["reader", "1/3"], false),
            (&["1/3", "reader"], false),
            (&["1/3", "exclusive"], false),
            (&["1/3", "2/3"], true),
            (&["1/3", "1/3", "2/3"], false),
        ] {
            let holds =
                (1..).zip(shares).map(|(n, share): (u8, _)| held(n.into(), share, n.into(), n.into()..9));
            let expected = if is_legal { &NONE[..] } else { &["holders"] };
            assert_eq!(found(&holds.collect::<Vec<_>>().join(";")), expected, "{shares:?}");
        }
    }

    #[test]
    fn lease_binds_until_it_ends_or_is_released_or_freed() {
        let (first, second) = (held(0, "exclusive", 1, 10..30), held(1, "exclusive", 2, 20..50));
        for (between, expected) in [
            ("15 note killed", &["holders"][..]),
            ("21 ended 0.0.0", &["holders"]),
            ("15 freed 1", &["holders"]),
            ("20 ended 0.0.0", &NONE),
            ("15 freed 0", &NONE),
        ] {
            assert_eq!(found(&format!("{first}; {between}; {second}")), expected, "{between}");
        }
        let late = held(1, "exclusive", 2, 30..50);
        assert_eq!(found(&format!("{first}; {late}")), NONE);
        assert_eq!(found(&format!("{first}; 25 lease 0.0.0 45; {late}")), ["holders"]);
        assert_eq!(found(&format!("{first}; 20 granted 1.1.0 exclusive 1 0; 20 lease 1.1.0 50")), NONE);
    }

    #[test]
    fn exception_excuses_only_its_lock_its_time_and_its_leases() {
        let both = format!("{}; {}", held(0, "exclusive", 1, 10..30), held(1, "exclusive", 2, 20..50));
        let excused = check(&events(&format!("{both}; 20 void 0 30")));
        assert_eq!((excused.violations, excused.excused), (Vec::new(), 1));
        for void in ["20 void 1 30", "21 void 0 30", "20 void 0 29"] {
            assert_eq!(found(&format!("{both}; {void}")), ["holders"], "{void}");
        }
        let renewed = found(&format!("{both}; 20 void 0 30; 25 lease 0.0.0 45"));
        assert!(renewed.contains(&"holders"), "a later renewal binds again");
    }

    #[test]
    fn later_rival_needs_a_larger_token() {
        for (share, token, expected) in
            [("exclusive", 4, &["tokens"][..]), ("exclusive", 6, &NONE), ("reader", 4, &NONE)]
        {
            let history = format!("{}; {}", held(0, "reader", 5, 10..20), held(1, share, token, 20..30));
            assert_eq!(found(&history), expected, "{history}");
        }
    }

    #[test]
    fn tokens_are_unique_and_follow_the_order_of_calls_without_exception() {
        let first = "0 void 0 99; 10 granted 0.0.0 reader 5 1; 30 granted 2.0.0 reader 6 1";
        assert_eq!(found(&format!("{first}; 20 granted 1.0.0 reader 4 11")), ["tokens"]);
        assert_eq!(found(&format!("{first}; 20 granted 1.0.0 reader 5 9")), ["tokens"]);
        assert_eq!(found(&format!("{first}; 20 granted 1.0.0 reader 4 9")), NONE);
    }

    #[test]
    fn every_caller_and_the_whole_lock_are_due_in_time() {
        let due = "10 due 20 0.0.0 1.0.0; 12 granted 0.0.0 1/2 2 0";
        assert_eq!(found(&format!("{due}; 20 granted 1.0.0 2/2 3 0")), NONE);
        for last in ["21 granted 1.0.0 2/2 3 0", "9 granted 1.0.0 2/2 3 0", "15 granted 1.0.0 1/2 3 0"] {
            assert_eq!(found(&format!("{due}; {last}")), ["stall"], "{last}");
        }
        let waiting = unserved(&events(&format!("{due}; 15 granted 0.0.0 2/2 3 0")));
        assert_eq!(waiting, [Caller { client: 1, lock: 0, task: 0 }]);
    }

    #[test]
    fn loss_needs_an_outage_of_half_the_ttl_on_its_host_or_an_exception() {
        let lost = "10 granted 0.0.0 exclusive 1 0; 100 lost 0.0.0 30";
        for (beside, expected) in [
            ("85 wrote 0", &["loss"][..]),
            ("84 wrote 0", &NONE),
            ("86 wrote 0", &NONE),
            ("85 wrote 1", &NONE),
            ("85 wrote 0; 50 may-lose 0.0.0", &NONE),
            ("85 wrote 0; 50 may-lose 0.1.0", &["loss"]),
            ("85 wrote 0; 9 may-lose 0.0.0", &["loss"]),
            ("85 wrote 0; 101 may-lose 0.0.0", &["loss"]),
        ] {
            assert_eq!(found(&format!("{lost}; {beside}")), expected, "{beside}");
        }
    }

    #[test]
    fn unexplained_error_is_a_violation() {
        assert_eq!(found("0 void 0 99; 1 failed rejected"), ["error"]);
    }

    #[test]
    fn client_holds_between_its_lease_and_its_release() {
        let hold = held(1, "reader", 1, 10..30);
        assert!(holds_now(&events(&hold), 1, 20));
        assert!(!holds_now(&events(&hold), 0, 20) && !holds_now(&events(&hold), 1, 30));
        assert!(!holds_now(&events(&format!("{hold}; 15 ended 1.0.0")), 1, 20));
    }
}
