//! How `leasehold doctor` asks every address of a URL's hosts, to see whether they all lead to one store.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::clock::task::{join_all, locked};
use crate::clock::{self, Instant, net};
use crate::store::connect::resolver::is_name;
use crate::store::connect::setup::Turns;
use crate::types::{Check, Error, Finding, Result};

/// How many of the servers that could not be compared a note names.
const MOST_NAMED: usize = 3;

/// One address of one of the URL's hosts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Peer {
    /// The host's place in the URL.
    pub(crate) host: usize,
    pub(crate) address: SocketAddr,
    name: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if is_name(&self.name) { write!(f, "{} ({})", self.address, self.name) } else { self.address.fmt(f) }
    }
}

/// The addresses of a URL's hosts, and the time that is left to ask them.
pub(crate) struct Survey {
    pub(crate) peers: Vec<Peer>,
    /// The names whose lookup has failed.
    unresolved: Vec<(String, Error)>,
    /// How many names DNS has not answered for in time.
    slow_names: usize,
    turns: Turns,
    timeout: Duration,
    deadline: Instant,
}

impl Survey {
    /// Looks the hosts up. The lookups and all visits together take at most `timeout`.
    pub(crate) async fn of(hosts: Vec<(String, u16)>, turns: &Turns, timeout: Duration) -> Self {
        let started = clock::now();
        // A lookup that hangs must leave time to ask the other hosts.
        let limit = started.plus(timeout / 2);
        let mut lookups = Vec::new();
        for (name, port) in &hosts {
            lookups.push(clock::timeout_at(limit, net::resolve(name, *port)));
        }
        let answers = join_all(lookups).await;
        let slow_names = answers.iter().filter(|answer| answer.is_none()).count();
        let (mut peers, mut unresolved) = (BTreeSet::new(), Vec::new());
        for (host, ((name, _), answer)) in hosts.iter().zip(answers).enumerate() {
            let addresses = answer.unwrap_or(Ok(Vec::new())).unwrap_or_else(|error| {
                unresolved.push((name.clone(), Error::unavailable("its DNS lookup failed").caused_by(error)));
                Vec::new()
            });
            peers.extend(addresses.into_iter().map(|address| Peer { host, address, name: name.clone() }));
        }
        let peers = peers.into_iter().collect();
        Self { peers, unresolved, slow_names, turns: turns.clone(), timeout, deadline: started.plus(timeout) }
    }

    /// Leaves out every host, because the caller has asked them already.
    #[allow(dead_code, reason = "only PostgreSQL asks its hosts in two ways")]
    pub(crate) fn clear(&mut self) {
        self.peers.clear();
        self.unresolved.clear();
    }

    /// Visits each address `times` times, a few at once. Returns notes on the visits that failed or ran out of time.
    pub(crate) async fn visit<'a>(
        &self,
        times: usize,
        visit: &(dyn Fn(Peer) -> BoxFuture<'a, Result<()>> + Sync),
    ) -> Vec<Finding> {
        let (asked, finished) = (&Mutex::new(BTreeSet::new()), &Mutex::new(BTreeMap::new()));
        let mut visits = Vec::new();
        for number in 0..self.peers.len() * times {
            let peer = &self.peers[number % self.peers.len()];
            visits.push(clock::timeout_at(self.deadline, async move {
                let _turn = self.turns.take().await;
                // The visits that time out pass their turns on.
                if clock::now() < self.deadline {
                    locked(asked).insert(peer);
                    let outcome = visit(peer.clone()).await;
                    locked(finished).insert(peer, outcome);
                }
            }));
        }
        join_all(visits).await;
        let (asked, finished) = (locked(asked).len(), locked(finished));
        self.notes(asked, &finished)
    }

    /// Asks each address, unless there is only one. Returns two whose answers `differ`, and notes on any that were
    /// left out.
    pub(crate) async fn compare<'a, T: Clone + Send + Sync>(
        &self,
        ask: &'a Ask<'a, Peer, T>,
        differ: fn(&T, &T) -> bool,
    ) -> (Option<Difference<Peer>>, Vec<Finding>) {
        if self.peers.len() < 2 {
            return (None, self.note(0, 0).into_iter().chain(self.failures(&BTreeMap::new())).collect());
        }
        let comparison = &Comparison::new(ask, differ);
        let notes = self.visit(1, &|peer| Box::pin(comparison.add(peer))).await;
        (comparison.difference(), notes)
    }

    fn notes(&self, asked: usize, finished: &BTreeMap<&Peer, Result<()>>) -> Vec<Finding> {
        let late = self.note(self.peers.len() - asked, asked - finished.len());
        late.into_iter().chain(self.failures(finished)).collect()
    }

    /// A note on the hosts and addresses that have failed, unless there is nothing to compare them with.
    fn failures(&self, finished: &BTreeMap<&Peer, Result<()>>) -> Option<Finding> {
        let answers_in = |host, is_ipv4| {
            finished.iter().any(|(peer, outcome)| {
                (peer.host, peer.address.is_ipv4()) == (host, is_ipv4)
                    && !outcome.as_ref().is_err_and(Error::is_transient)
            })
        };
        // A name such as `localhost` lists its server under IPv4 and IPv6, of which only one may work.
        let is_usable = |peer: &Peer| {
            answers_in(peer.host, peer.address.is_ipv4()) || !answers_in(peer.host, !peer.address.is_ipv4())
        };
        let usable: Vec<_> = self.peers.iter().filter(|peer| is_usable(peer)).collect();
        let failed =
            usable.iter().filter_map(|peer| Some((peer.to_string(), finished.get(peer)?.clone().err()?)));
        let failures: Vec<_> = failed.chain(self.unresolved.iter().cloned()).collect();
        not_compared(&failures).filter(|_| usable.len() + self.unresolved.len() > 1)
    }

    fn note(&self, unasked: usize, unfinished: usize) -> Option<Finding> {
        if unasked + unfinished + self.slow_names == 0 {
            return None;
        }
        let (all, timeout) = (self.peers.len(), self.timeout);
        let names = match self.slow_names {
            0 => String::new(),
            count => format!("; DNS did not answer for {count} of the hosts"),
        };
        Some(Check("addresses").note(
            format!("{unasked} of {all} left unasked after {timeout:?}, and {unfinished} timed out{names}"),
            "they may lead to another store: if they are in use, run doctor with a longer timeout in the URL",
        ))
    }
}

/// A note on the servers that could not be asked who they are, if there are any.
pub(crate) fn not_compared(failures: &[(impl fmt::Display, Error)]) -> Option<Finding> {
    let named = failures.iter().take(MOST_NAMED).map(|(server, error)| format!("{server}: {error}"));
    let others = (failures.len() > MOST_NAMED).then(|| format!("and {} more", failures.len() - MOST_NAMED));
    let found = named.chain(others).collect::<Vec<_>>().join("; ");
    let meaning = "doctor could not check that the URL leads to only one store: run it again when every server is \
                   up, as a user who may read their ids";
    (!failures.is_empty()).then(|| Check(Finding::COMPARISON).note(found, meaning))
}

/// Asks a server who it is, on a new connection. `None` if it grants no locks, and an error if it is down or does
/// not tell.
pub(crate) type Ask<'a, K, T> = dyn Fn(K) -> BoxFuture<'a, Result<Option<T>>> + Sync + 'a;

/// Two addresses that have answered as different stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference<K> {
    pub(crate) one: K,
    pub(crate) other: K,
    /// Whether both have then repeated their answers, so that the two stores ran at the same time.
    pub(crate) is_confirmed: bool,
}

impl<K: fmt::Display> Difference<K> {
    /// A failure which says that the addresses lead to two `stores`, or a warning if that is not certain.
    pub(crate) fn finding(&self, check: Check<'_>, stores: &str, advice: &str) -> Finding {
        let Self { one, other, is_confirmed } = self;
        if *is_confirmed {
            let meaning = format!("clients can use either, so a lock can have a holder on each: {advice}");
            return check.failure(format!("{one} and {other} are different {stores}"), meaning);
        }
        check.warning(
            format!("{one} and {other} answered differently, but did not repeat their answers in time"),
            "that is normal during a failover or a restart, and behind some proxies: run doctor again, with a \
             longer timeout in the URL if the servers are distant",
        )
    }
}

/// Compares the answers of servers as they arrive, so that a silent one delays no conclusion.
pub(crate) struct Comparison<'a, K, T> {
    ask: &'a Ask<'a, K, T>,
    differ: fn(&T, &T) -> bool,
    asked: Mutex<BTreeSet<K>>,
    answers: Mutex<Vec<(K, T)>>,
    difference: Mutex<Option<Difference<K>>>,
}

impl<'a, K: Clone + Ord, T: Clone> Comparison<'a, K, T> {
    pub(crate) fn new(ask: &'a Ask<'a, K, T>, differ: fn(&T, &T) -> bool) -> Self {
        let (asked, answers, difference) = Default::default();
        Self { ask, differ, asked, answers, difference }
    }

    /// Asks a server, unless it has been asked. It has one question in flight at a time.
    ///
    /// # Errors
    /// If the server does not say who it is.
    pub(crate) async fn add(&self, server: K) -> Result<()> {
        let is_new = locked(&self.asked).insert(server.clone());
        if !is_new {
            return Ok(());
        }
        let Some(answer) = (self.ask)(server.clone()).await? else { return Ok(()) };
        let earlier = {
            let mut answers = locked(&self.answers);
            let earlier = answers.clone();
            answers.push((server.clone(), answer.clone()));
            earlier
        };
        for (rival, its_answer) in earlier {
            if !(self.differ)(&answer, &its_answer) || self.difference().is_some_and(|it| it.is_confirmed) {
                continue;
            }
            let (one, other) = (server.clone().min(rival.clone()), server.clone().max(rival.clone()));
            let difference = Difference { one, other, is_confirmed: false };
            locked(&self.difference).get_or_insert(difference.clone());
            // Two answers are not enough:
            // 1. the primary answers, and stops;
            // 2. a standby is promoted, or the same server restarts;
            // 3. that answers at another address, as another store.
            if self.repeats(rival, &its_answer).await && self.repeats(server.clone(), &answer).await {
                *locked(&self.difference) = Some(Difference { is_confirmed: true, ..difference });
            }
        }
        Ok(())
    }

    async fn repeats(&self, server: K, answer: &T) -> bool {
        matches!((self.ask)(server).await, Ok(Some(again)) if !(self.differ)(answer, &again))
    }

    pub(crate) fn answers(&self) -> Vec<(K, T)> {
        locked(&self.answers).clone()
    }

    pub(crate) fn difference(&self) -> Option<Difference<K>> {
        locked(&self.difference).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use futures_util::FutureExt as _;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    async fn survey(addresses: u16, turns: &Turns, timeout: Duration) -> Survey {
        Survey::of((0..addresses).map(|port| ("127.0.0.1".into(), port)).collect(), turns, timeout).await
    }

    #[tokio::test]
    async fn only_stores_that_run_at_the_same_time_are_confirmed() {
        // Each address gives these answers in turn, and is then down.
        for (case, answers, is_confirmed) in [
            ("two stores", ["aa", "bb", ""], Some(true)),
            ("two addresses of one store", ["aa", "aa", ""], None),
            ("a failover", ["a", "bb", ""], Some(false)),
            ("a failover whose last answer is late", ["bb", "a", ""], Some(false)),
            ("a restart", ["ab", "bb", ""], Some(false)),
            ("a proxy with changing ids", ["ab", "cd", "ef"], Some(false)),
            ("a failover beside a second store", ["a", "bbb", "ccc"], Some(true)),
        ] {
            let answers = Mutex::new(answers.map(str::chars));
            let ask = |peer: Peer| std::future::ready(Ok(locked(&answers)[peer.host].next())).boxed();
            let (difference, notes) = survey(3, &Turns::default(), LONG).await.compare(&ask, char::ne).await;
            assert_eq!(difference.map(|it| it.is_confirmed), is_confirmed, "{case}");
            assert!(notes.is_empty(), "{case}");
        }
    }

    #[tokio::test]
    async fn failures_are_noted_except_in_an_address_family_that_does_not_work() {
        for (hosts, expected) in [
            (&[&["127.0.0.1:1", "[::1]:2"][..]][..], None),
            (&[&["127.0.0.1:3", "[::1]:2"]], None),
            (&[&["127.0.0.1:1", "[::1]:3"]], Some("[::1]:3: hidden")),
            (&[&["127.0.0.1:1", "127.0.0.1:2"]], Some("127.0.0.1:2: down")),
            (&[&["127.0.0.1:1"], &["[::1]:2"]], Some("[::1]:2: down")),
        ] {
            let mut survey = survey(0, &Turns::default(), LONG).await;
            for (host, addresses) in hosts.iter().enumerate() {
                let peer =
                    |address: &&str| Peer { host, address: address.parse().unwrap(), name: "::1".into() };
                survey.peers.extend(addresses.iter().map(peer));
            }
            let ask = |peer: Peer| {
                let answer = match peer.address.port() {
                    1 => Ok(Some('a')),
                    2 => Err(Error::unavailable("down")),
                    _ => Err(Error::rejected("hidden")),
                };
                std::future::ready(answer).boxed()
            };
            let (_, notes) = survey.compare(&ask, char::ne).await;
            assert_eq!(notes.first().map(|note| &*note.found), expected, "{hosts:?}");
        }
    }

    #[tokio::test]
    async fn silent_address_does_not_delay_the_confirmation() {
        let ask =
            |host| if host == 0 { pending().boxed() } else { std::future::ready(Ok(Some(host))).boxed() };
        let comparison = Comparison::new(&ask, usize::ne);
        assert!(join_all((0..3).map(|host| comparison.add(host)).collect()).now_or_never().is_none());
        assert_eq!(comparison.difference(), Some(Difference { one: 1, other: 2, is_confirmed: true }));
    }

    #[tokio::test]
    async fn nodes_of_one_url_ask_eight_addresses_at_a_time() {
        let (turns, [open, most, all]) = (Turns::default(), &[0; 3].map(AtomicUsize::new));
        let visit = |_| {
            let visit = async move {
                most.fetch_max(open.fetch_add(1, Relaxed) + 1, Relaxed);
                tokio::task::yield_now().await;
                open.fetch_sub(1, Relaxed);
                all.fetch_add(1, Relaxed);
                Ok(())
            };
            visit.boxed()
        };
        let (one, other) = (survey(10, &turns, LONG).await, survey(10, &turns, LONG).await);
        let notes = tokio::join!(one.visit(1, &visit), other.visit(1, &visit));
        assert!(notes.0.is_empty() && notes.1.is_empty());
        assert_eq!((most.load(Relaxed), all.load(Relaxed)), (8, 20));
    }

    #[tokio::test]
    async fn addresses_that_get_no_turn_are_counted() {
        let (survey, asked) =
            (survey(20, &Turns::default(), Duration::from_millis(100)).await, AtomicUsize::new(0));
        let visit = |_| {
            asked.fetch_add(1, Relaxed);
            pending().boxed()
        };
        let (note, asked) = (survey.visit(1, &visit).await.remove(0), asked.load(Relaxed));
        assert!(asked <= 8, "{asked}");
        assert_eq!(
            note.found,
            format!("{} of 20 left unasked after 100ms, and {asked} timed out", 20 - asked)
        );
    }
}
