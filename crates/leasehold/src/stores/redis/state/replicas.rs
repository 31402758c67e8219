//! What a master has said about its replicas. No I/O.

use std::time::Duration;

use crate::clock::Instant;

/// The lag of each replica that is online, in whole seconds. The least comes first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Replicas(pub(crate) Vec<u64>);

impl Replicas {
    /// Reads a reply to `INFO replication`.
    pub(crate) fn parse(info: &str) -> Option<Self> {
        let lag = |line: &str| {
            let lag: i64 = line.split(',').find_map(|part| part.strip_prefix("lag="))?.parse().ok()?;
            // It is negative just after the master's clock has gone back.
            Some(lag.try_into().unwrap_or(0))
        };
        let online = info.lines().filter(|line| line.contains("state=online"));
        let mut lags = online.map(lag).collect::<Option<Vec<_>>>()?;
        lags.sort_unstable();
        info.contains("connected_slaves:").then_some(Self(lags))
    }

    /// How many are up to date. A replica reports every second.
    pub(crate) fn following(&self) -> usize {
        self.0.iter().filter(|lag| **lag <= 1).count()
    }

    /// A time after which `count` replicas have reported, if the question was `sent` then.
    pub(crate) fn reported_at(&self, count: usize, sent: Instant) -> Option<Instant> {
        let Some(last) = count.checked_sub(1) else { return Some(sent) };
        Some(sent.minus(Duration::from_secs(self.0.get(last)?.saturating_add(1))))
    }
}

/// The reports of a cluster's master. It forgets a replica whose connection closes, so they are read in advance.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// When one replica, two replicas and so on had last reported.
    pub(crate) times: Vec<Option<Instant>>,
    /// Whether a task is reading them.
    pub(crate) is_reading: bool,
    /// Whether a renewal has come since that task last began to wait.
    pub(crate) is_outdated: bool,
    /// The generation of the connection on which the master has withheld its replicas.
    pub(crate) withheld_on: Option<u64>,
}

impl Reports {
    pub(crate) fn record(&mut self, replicas: &Replicas, sent: Instant) {
        self.times.resize(self.times.len().max(replicas.0.len()), None);
        for (count, at) in (1..).zip(&mut self.times) {
            *at = (*at).max(replicas.reported_at(count, sent));
        }
    }
}
