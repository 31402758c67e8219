//! What a master says about its replicas.

use std::time::Duration;

use redis::Value;

use crate::clock::{self, Instant};
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::format::reply;

/// The lag of each replica that is online, in whole seconds. The least comes first.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Replicas(pub(super) Vec<u64>);

impl Replicas {
    /// Reads a reply to `INFO replication`.
    fn parse(info: &str) -> Option<Self> {
        let lag = |line: &str| line.split(',').find_map(|part| part.strip_prefix("lag="))?.parse().ok();
        let online = info.lines().filter(|line| line.contains("state=online"));
        let mut lags = online.map(lag).collect::<Option<Vec<_>>>()?;
        lags.sort_unstable();
        info.contains("connected_slaves:").then_some(Self(lags))
    }

    /// How many are up to date. A replica reports every second.
    pub(super) fn following(&self) -> usize {
        self.0.iter().filter(|lag| **lag <= 1).count()
    }

    /// A time after which `count` replicas have reported, if the question was `sent` then.
    pub(super) fn reported_at(&self, count: usize, sent: Instant) -> Option<Instant> {
        let Some(last) = count.checked_sub(1) else { return Some(sent) };
        Some(sent.minus(Duration::from_secs(self.0.get(last)?.saturating_add(1))))
    }
}

/// A master's answer to [`ask_for_replicas`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Told(Replicas),
    /// The user may not ask, or the server does not report its replicas as Redis does.
    Withheld,
    /// No reply in time, or an error such as `BUSY`.
    Silent,
}

impl Answer {
    fn of(reply: &Value) -> Self {
        let is_refusal = |error: &Rejection| error.is_missing_permission() || error.is_unknown_command();
        match reply::text(reply) {
            Some(info) => Replicas::parse(&info).map_or(Self::Withheld, Self::Told),
            None if Rejection::matches(reply, is_refusal) => Self::Withheld,
            None => Self::Silent,
        }
    }
}

pub(super) async fn ask_for_replicas(connection: &Connection, deadline: Instant) -> Answer {
    ask(connection, &["INFO", "replication"], deadline).await.as_ref().map_or(Answer::Silent, Answer::of)
}

/// Sends one command. Unlike a lock's request, it leaves the connection open if it times out.
pub(super) async fn ask(connection: &Connection, words: &[&str], deadline: Instant) -> Option<Value> {
    let mut question = redis::Pipeline::new();
    question.cmd(words[0]).arg(&words[1..]);
    clock::timeout_at(deadline, connection.ask(&question)).await?.ok()?.pop()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(resp: &str) -> Answer {
        Answer::of(&redis::parse_redis_value(resp.as_bytes()).unwrap())
    }

    fn info(text: &str) -> Answer {
        answer(&format!("${}\r\n{text}\r\n", text.len()))
    }

    #[test]
    fn only_replicas_that_are_online_count() {
        let text = "role:master\r\nconnected_slaves:3\r\n\
                    slave0:ip=10.0.0.2,port=6379,state=online,offset=70,lag=4\r\n\
                    slave1:ip=10.0.0.3,port=6379,state=wait_bgsave,offset=0,lag=0\r\n\
                    slave2:ip=10.0.0.4,port=6379,state=online,offset=98,lag=1,type=replica\r\n";
        assert_eq!(info(text), Answer::Told(Replicas(vec![1, 4])));
        assert_eq!(info("role:master\r\nconnected_slaves:0\r\n"), Answer::Told(Replicas(vec![])));
    }

    #[test]
    fn busy_master_is_silent_and_a_forbidding_one_is_not() {
        assert_eq!(answer("-BUSY Redis is busy running a script\r\n"), Answer::Silent);
        assert_eq!(
            answer("-NOPERM this user has no permissions to run the 'info' command\r\n"),
            Answer::Withheld
        );
        assert_eq!(answer("-ERR unknown command 'INFO'\r\n"), Answer::Withheld);
        assert_eq!(info("role:master\r\n"), Answer::Withheld);
    }
}
