//! Asks a master for its replicas.

use redis::Value;

use crate::clock::{self, Instant};
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::format::reply;
use crate::stores::redis::state::replicas::Replicas;

/// A master's answer to [`ask_for_replicas`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Told(Replicas),
    /// The user may not ask, or the server does not report its replicas as Redis does.
    Withheld,
    /// No reply in time, an error such as `BUSY`, or the reply of a server that is no longer a master.
    Silent,
}

impl Answer {
    fn of(reply: &Value) -> Self {
        let is_refusal = |error: &Rejection| error.is_missing_permission() || error.is_unknown_command();
        match reply::text(reply) {
            Some(info) if info.lines().any(|line| line == "role:slave") => Self::Silent,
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
        let after_a_clock_step = "connected_slaves:1\r\nslave0:state=online,lag=-3\r\n";
        assert_eq!(info(after_a_clock_step), Answer::Told(Replicas(vec![0])));
    }

    #[test]
    fn busy_or_demoted_master_is_silent_and_a_forbidding_one_is_not() {
        assert_eq!(info("role:slave\r\nconnected_slaves:0\r\n"), Answer::Silent);
        assert_eq!(answer("-BUSY Redis is busy running a script\r\n"), Answer::Silent);
        assert_eq!(
            answer("-NOPERM this user has no permissions to run the 'info' command\r\n"),
            Answer::Withheld
        );
        assert_eq!(answer("-ERR unknown command 'INFO'\r\n"), Answer::Withheld);
        assert_eq!(info("role:master\r\n"), Answer::Withheld);
    }
}
