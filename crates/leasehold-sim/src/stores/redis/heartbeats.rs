//! When a server last heard from another, and what masters and sentinels report about that.

use std::net::SocketAddr;
use std::rc::Weak;
use std::time::Duration;

use super::reply::{Reply, lossy};
use super::server::{Duty, Server};
use crate::machine::elapsed;
use crate::network;
use crate::plan::plan;
use crate::random::{ms, secs};

/// How often a replica reports to its master.
const REPORT_INTERVAL: Duration = secs(1);
/// How often a sentinel greets the others.
const GREETING_INTERVAL: Duration = secs(2);
/// For how long a server that resumes takes the old messages in its sockets for new ones.
const CONFUSION: Duration = ms(100);

impl Server {
    /// When the last of `other`'s messages arrived, which it sends once in each `interval`.
    fn heard(&self, other: &Self, interval: Duration) -> Duration {
        let silences = [
            network::cut_since(self.machine, other.machine),
            network::down_since(other.machine),
            other.machine.pause_span().filter(|(_, until)| *until > elapsed()).map(|(since, _)| since),
        ];
        let sent = silences.into_iter().flatten().min().unwrap_or_else(elapsed);
        match self.machine.pause_span() {
            Some((since, until)) if since <= sent && elapsed() < until + CONFUSION => elapsed(),
            _ => {
                // Each server has a phase of its own.
                let phase = (sent + ms(370) * other.address.port().into()).as_millis() % interval.as_millis();
                sent.saturating_sub(ms(phase.try_into().expect("a short interval")))
            }
        }
    }

    /// The lines of `INFO replication` about the replicas that are connected.
    pub(super) fn replica_lines(&self) -> Vec<String> {
        let mut replicas = self.peers();
        replicas.retain(|it| it.follows(self) && !network::is_down(it.machine));
        let line = |(number, replica): (usize, &std::rc::Rc<Self>)| {
            // Redis subtracts two times in whole seconds.
            let lag = elapsed().as_secs() - self.heard(replica, REPORT_INTERVAL).as_secs();
            let (ip, port) = (replica.address.ip(), replica.address.port());
            format!("slave{number}:ip={ip},port={port},state=online,offset=0,lag={lag}\r\n")
        };
        replicas.iter().enumerate().map(line).collect()
    }

    /// A sentinel's reply to a question about the master `name`.
    pub(super) fn report(&self, question: &[u8], name: &[u8]) -> Reply {
        let Duty::Sentinel { epoch, master } = self.duty.get() else { panic!("not a sentinel") };
        let [host, port] = [master.ip().to_string(), master.port().to_string()];
        match question {
            b"GET-MASTER-ADDR-BY-NAME" => Reply::Array([host, port].map(Reply::text).into()),
            b"MASTER" => self.describe_master(&lossy(name), master, epoch),
            b"SENTINELS" => {
                let others = self.colleagues.borrow();
                Reply::Array(
                    others.iter().filter_map(Weak::upgrade).map(|it| self.describe_colleague(&it)).collect(),
                )
            }
            _ => panic!("unknown command SENTINEL {}", lossy(question)),
        }
    }

    fn describe_master(&self, name: &str, address: SocketAddr, epoch: u64) -> Reply {
        let mut servers = self.peers().into_iter();
        let server = servers.find(|it| it.address == address || it.alias.get() == Some(address));
        let server = server.expect("a server that the sentinel monitors");
        let flags = if network::is_down(server.machine) { "master,disconnected" } else { "master" };
        let run_id = server.history.borrow().run_id();
        fields([
            ("name", name.into()),
            ("ip", address.ip().to_string()),
            ("port", address.port().to_string()),
            ("config-epoch", epoch.to_string()),
            ("runid", run_id),
            ("flags", flags.into()),
            ("role-reported", "master".into()),
            ("info-refresh", "0".into()),
            ("num-slaves", server.peers().len().to_string()),
            ("num-other-sentinels", self.colleagues.borrow().len().to_string()),
            ("down-after-milliseconds", plan().down_after.as_millis().to_string()),
        ])
    }

    fn describe_colleague(&self, other: &Self) -> Reply {
        let (greeted, started) = (self.heard(other, GREETING_INTERVAL), network::up_since(self.machine));
        let age = |time: Duration| elapsed().saturating_sub(time).as_millis().to_string();
        // After a restart, both times are its own start until the other sentinel answers.
        let pinged = if started > greeted { age(started) } else { "0".into() };
        fields([("last-hello-message", age(greeted.max(started))), ("last-ping-sent", pinged)])
    }
}

fn fields<const N: usize>(pairs: [(&str, String); N]) -> Reply {
    Reply::Map(pairs.into_iter().flat_map(|(name, value)| [Reply::text(name), Reply::text(value)]).collect())
}
