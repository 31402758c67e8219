//! Chooses between servers that all claim to be the master, when no epoch decides. No I/O.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Duration;

use super::tracker::Master;
use crate::clock::Instant;
use crate::clock::collections::HashMap;
use crate::stores::redis::config::address::Endpoint;
use crate::types::{Check, Finding};

/// A sentinel reads the master's `INFO` every 10 s. An older reading means that it has lost contact.
const MAX_AGE: Duration = Duration::from_secs(15);
/// An uptime is the difference of two times in whole seconds.
const UPTIME_MARGIN: Duration = Duration::from_secs(2);

pub(super) const STRANGER: &str =
    "another Redis answers at this loopback address than the sentinels see there";
pub(super) const STRANGER_ADVICE: &str = "a lock can have a holder on each: give `sentinel monitor` and \
     `replicaof` an address that means the master on every machine";

/// One sentinel's answer.
#[derive(Clone, Debug)]
pub(super) struct Report {
    pub(super) master: Master,
    pub(super) sighting: Option<Sighting>,
}

/// The master that a sentinel is in contact with, while no failover is under way.
#[derive(Clone, Debug)]
pub(super) struct Sighting {
    pub(super) host: Endpoint,
    pub(super) run_id: String,
    /// When it read that id.
    pub(super) seen_at: Instant,
}

impl Sighting {
    /// Reads the fields of a reply to `SENTINEL MASTER` that was requested `now`.
    pub(super) fn of(fields: &HashMap<String, String>, now: Instant) -> Option<Self> {
        let field = |name| fields.get(name).map(String::as_str);
        let host = Endpoint { host: field("ip")?.into(), port: field("port")?.parse().ok()? };
        let run_id = field("runid").filter(|id| !id.is_empty())?;
        let age = Duration::from_millis(field("info-refresh")?.parse().ok()?);
        let is_master = field("flags") == Some("master") && field("role-reported") == Some("master");
        (is_master && age <= MAX_AGE).then(|| Self { host, run_id: run_id.into(), seen_at: now.minus(age) })
    }

    /// One server can have several addresses, and gets a new id when it restarts.
    pub(super) fn is_same_server(&self, other: &Self) -> bool {
        self.host == other.host || self.run_id == other.run_id
    }
}

/// What a server that claims to be the master says about itself.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) host: Endpoint,
    /// `None` also for a proxy, which may pass on the id of any of its servers.
    pub(super) run_id: Option<String>,
    pub(super) started_at: Option<Instant>,
    pub(super) has_replica: bool,
    /// Whether this client's last connection went to the same process, at the same address.
    pub(super) is_familiar: bool,
}

impl Candidate {
    /// When a sentinel last saw another process at its address, unless one has seen this process there.
    pub(super) fn mismatch<'a>(&self, sightings: impl Iterator<Item = &'a Sighting>) -> Option<Instant> {
        let id = self.run_id.as_ref()?;
        let here: Vec<_> = sightings.filter(|it| it.host == self.host).collect();
        here.iter().map(|it| it.seen_at).max().filter(|_| here.iter().all(|it| it.run_id != *id))
    }

    /// Whether it is this machine's own Redis, at a loopback address that means the master to the sentinels. A restart
    /// does not explain that if it was running when they saw the other process.
    ///
    /// At any other address, a service that imitates Sentinel or an address that has just moved could look the same.
    pub(super) fn is_stranger<'a>(&self, sightings: impl Iterator<Item = &'a Sighting>) -> bool {
        let name = &self.host.host;
        let is_loopback = name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let times = self.started_at.zip(self.mismatch(sightings));
        is_loopback && times.is_some_and(|(started_at, seen_at)| started_at.plus(UPTIME_MARGIN) < seen_at)
    }

    fn is_seen_in(&self, sighting: &Sighting) -> bool {
        self.run_id.as_ref() == Some(&sighting.run_id)
    }
}

/// How well a candidate is supported. The greatest is used, so clients that hear the same answers agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    votes: usize,
    has_replica: bool,
    /// The place in the URL of its first sentinel.
    first: Reverse<usize>,
}

/// The best of the candidates, by its place among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// It can be used at once.
    Clear(usize),
    /// It may be a stray, so it is used only once the others have had some time to answer.
    Doubtful(usize),
}

/// The answers so far.
pub(super) struct Answers<'a> {
    /// Those of the latest epoch, each with its sentinel's place in the URL.
    pub(super) reports: Vec<(usize, &'a Report)>,
    /// How many sentinels the URL lists.
    pub(super) sentinels: usize,
    /// Whether a failover has chosen the master.
    pub(super) is_elected: bool,
}

impl Answers<'_> {
    /// Before the first failover, no epoch tells the master from a *stray*: a server that has started on its own, with
    /// its own sentinel. So a master that has no replica, or has a rival, waits for a majority.
    ///
    /// No candidate is refused, even if most sentinels report another server. That may be gone, as during a switch
    /// by hand.
    pub(super) fn choose(&self, candidates: &[&Candidate]) -> Option<Choice> {
        let (rank, number) = candidates.iter().map(|it| self.rank(it)).zip(0..).max()?;
        let best = candidates[number];
        let has_majority = 2 * rank.votes > self.sentinels;
        let is_unopposed = self.rival(best).is_none();
        let is_established = best.has_replica || best.is_familiar;
        let is_clear = self.is_elected || self.is_blind() || has_majority || (is_unopposed && is_established);
        Some(if is_clear { Choice::Clear(number) } else { Choice::Doubtful(number) })
    }

    /// A warning if other clients may use another server than the `chosen` one.
    pub(super) fn warning(&self, chosen: &Candidate) -> Option<Finding> {
        let (check, host) = (Check("masters"), &chosen.host);
        if chosen.is_stranger(self.sightings()) {
            return Some(check.warning(format!("using {host}, but {STRANGER}"), STRANGER_ADVICE));
        }
        let rival = self.rival(chosen)?;
        let found = format!("the sentinels report two masters; using {host}, not {rival}");
        Some(check.warning(found, "a lock can have a holder on each: run `leasehold doctor`"))
    }

    fn sightings(&self) -> impl Iterator<Item = &Sighting> {
        self.reports.iter().filter_map(|(_, report)| report.sighting.as_ref())
    }

    /// Whether the sentinels answer without ids, so that two masters cannot be told from two names of one.
    fn is_blind(&self) -> bool {
        !self.reports.is_empty() && self.sightings().next().is_none()
    }

    /// Another server that a sentinel takes for the master.
    fn rival(&self, candidate: &Candidate) -> Option<&Endpoint> {
        let is_alias =
            |other| self.sightings().any(|it| it.host == candidate.host && it.is_same_server(other));
        self.sightings().filter(|it| !candidate.is_seen_in(it) && !is_alias(it)).map(|it| &it.host).min()
    }

    fn rank(&self, candidate: &Candidate) -> Rank {
        let voters = self.reports.iter().filter(|(_, Report { master, sighting })| {
            master.host == candidate.host || sighting.as_ref().is_some_and(|it| candidate.is_seen_in(it))
        });
        Rank {
            votes: voters.clone().count(),
            has_replica: candidate.has_replica,
            first: Reverse(voters.map(|(number, _)| *number).min().unwrap_or(usize::MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Choice::{Clear, Doubtful};
    use super::*;

    const NOW: Instant = Instant::since_boot(Duration::from_secs(1000));

    /// The host is the first letter, and the run id is a digit after it, if there is one.
    fn host_and_id(text: &str) -> (Endpoint, Option<String>) {
        (
            Endpoint { host: text[..1].into(), port: 1 },
            text.chars().find(char::is_ascii_digit).map(Into::into),
        )
    }

    /// A sentinel that has not answered is `-`.
    fn report(text: &str) -> Option<Report> {
        let (host, id) = host_and_id(text);
        let sighting = id.map(|run_id| Sighting { host: host.clone(), run_id, seen_at: NOW });
        (text != "-").then_some(Report { master: Master { epoch: 0, host }, sighting })
    }

    /// `+` marks a server with a replica, and `*` the one that the client has used last.
    fn candidate(text: &str) -> Candidate {
        let (host, run_id) = host_and_id(text);
        let (has_replica, is_familiar) = (text.contains('+'), text.contains('*'));
        Candidate { host, run_id, started_at: None, has_replica, is_familiar }
    }

    /// Returns the choice, and whether the client warns.
    fn choose(sentinels: &str, candidates: &str, is_elected: bool) -> (Choice, bool) {
        let replies: Vec<_> = sentinels.split(' ').map(report).collect();
        let reports = replies.iter().enumerate().filter_map(|(number, it)| Some((number, it.as_ref()?)));
        let answers = Answers { reports: reports.collect(), sentinels: replies.len(), is_elected };
        let candidates: Vec<_> = candidates.split(' ').map(candidate).collect();
        let choice @ (Clear(best) | Doubtful(best)) = answers.choose(&Vec::from_iter(&candidates)).unwrap();
        (choice, answers.warning(&candidates[best]).is_some())
    }

    #[test]
    fn master_is_chosen_by_votes_then_replicas_then_the_urls_order() {
        for (case, sentinels, candidates, choice, warns) in [
            ("a lone sentinel", "a1", "a1", Clear(0), false),
            ("a master with a replica", "a1 - -", "a1+", Clear(0), false),
            ("a master without one", "a1 - -", "a1", Doubtful(0), false),
            ("the same, with a majority", "a1 a1 -", "a1", Clear(0), false),
            ("half is no majority", "a1 a1 - -", "a1", Doubtful(0), false),
            ("the last master, and no sentinel", "- - -", "a1*", Clear(0), false),
            ("the last master, restarted", "- - -", "a2", Doubtful(0), false),
            ("the last master has a rival", "- b2 -", "a1*", Doubtful(0), true),
            ("a stray answers first", "b2 a1 a1", "b2", Doubtful(0), true),
            ("and then the master", "b2 a1 a1", "b2 a1", Clear(1), true),
            ("votes count for more than a replica", "b2 a1 a1", "b2+ a1", Clear(1), true),
            ("a rival makes a replica count for less", "b2 a1 -", "b2+", Doubtful(0), true),
            ("a replica breaks a tie", "b2 a1 -", "a1+ b2", Doubtful(0), true),
            ("the URL breaks the next", "a1 b2 -", "a1 b2", Doubtful(0), true),
            ("whichever answered first", "a1 b2 -", "b2 a1", Doubtful(1), true),
            ("two names of one server add up", "b2 a1 c1", "b2 a1", Clear(1), true),
            ("two names are no rivals", "a1 c1 -", "a1", Clear(0), false),
            ("nor after a restart", "a1 c1 -", "a2+", Clear(0), false),
            ("a dead master is no rival", "b2 a a", "b2+", Clear(0), false),
            ("nor does it bar its successor", "b2 a a", "b2", Doubtful(0), false),
            ("sentinels that give no ids", "a - -", "a1", Clear(0), false),
            ("a server that gives no id", "a1 a1 -", "a", Clear(0), false),
            ("a proxy with changing ids", "a1 a2 a3", "a4", Clear(0), false),
        ] {
            assert_eq!(choose(sentinels, candidates, false), (choice, warns), "{case}");
        }
        assert_eq!(choose("a1 - -", "a1", true), (Clear(0), false), "after a failover");
    }

    #[test]
    fn stranger_is_at_a_loopback_address_and_older_than_the_sighting() {
        for (name, id, uptime, is_stranger) in [
            ("127.0.0.1", "a2", 60, true),
            ("localhost", "a2", 60, true),
            ("::1", "a2", 60, true),
            ("127.0.0.1", "a1", 60, false),
            ("127.0.0.1", "a", 60, false),
            ("127.0.0.1", "a2", 2, false),
            ("192.0.2.1", "a2", 60, false),
        ] {
            let host = Endpoint { host: name.into(), port: 1 };
            let sighting = Sighting { host: host.clone(), run_id: "1".into(), seen_at: NOW };
            let started_at = Some(NOW.minus(Duration::from_secs(uptime)));
            let server = Candidate { host, started_at, ..candidate(id) };
            assert_eq!(server.is_stranger([&sighting].into_iter()), is_stranger, "{server:?}");
        }
    }

    #[test]
    fn run_id_counts_only_from_a_sentinel_in_contact_with_its_master() {
        let usual = [
            ("ip", "a"),
            ("port", "1"),
            ("runid", "1"),
            ("flags", "master"),
            ("role-reported", "master"),
            ("info-refresh", "9000"),
        ];
        let sighting = |change| {
            let fields = usual.into_iter().chain([change]).map(|(name, value)| (name.into(), value.into()));
            Sighting::of(&fields.collect(), NOW)
        };
        assert_eq!(sighting(("name", "main")).unwrap().seen_at, NOW.minus(Duration::from_secs(9)));
        for change in [
            ("runid", ""),
            ("flags", "s_down,master"),
            ("flags", "master,failover_in_progress"),
            ("role-reported", "slave"),
            ("info-refresh", "16000"),
        ] {
            assert!(sighting(change).is_none(), "{change:?}");
        }
    }
}
