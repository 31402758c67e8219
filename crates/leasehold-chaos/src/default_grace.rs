//! What a Redis server stores about its default grace period.

use std::io;
use std::time::Duration;

use crate::resp::Client;
use crate::servers::RedisServer;

/// The record's key, except on a cluster.
pub const RECORD: &str = "leasehold:restart";
/// The key of the record of a flush.
pub const FLUSH_RECORD: &str = "leasehold:flushed";
const DATABASES: u8 = 16;

/// Leaves the server as clients do once its period is over. Does nothing where it would have none.
///
/// # Errors
/// If the connection fails. The server's refusals are ignored: it may be full, or a replica.
pub fn end(server: &mut Client) -> io::Result<()> {
    let Some(incarnation) = incarnation(server)? else { return Ok(()) };
    for database in 0..DATABASES {
        let mark =
            format!("return 1 -- leasehold: database {database} of {incarnation} has had its grace period");
        server.call(&["SCRIPT", "LOAD", &mark])?;
    }
    // On a cluster, the key depends on the node's slots. The cached script stands in for it.
    if !server.call(&["INFO", "cluster"])?.to_string().contains("cluster_enabled:1") {
        server.call(&["SET", RECORD, &incarnation])?;
    }
    Ok(())
}

impl RedisServer {
    /// Records that the default grace period is over. A client that has already met it still waits for its end.
    #[track_caller]
    pub fn end_default_grace(&self) {
        end(&mut self.connect()).expect("the server replies");
    }

    /// Begins a default grace period of this length, which only new connections notice.
    #[track_caller]
    pub fn begin_default_grace(&self, length: Duration) {
        let incarnation = incarnation(&mut self.connect()).ok().flatten().expect("INFO names the process");
        let time: Vec<u64> = self.cli(&["TIME"]).lines().flat_map(str::parse).collect();
        let (now, length) = (time[0] * 1000 + time[1] / 1000, length.as_millis());
        assert_eq!(self.cli(&["SET", RECORD, &format!("{incarnation} restarted {now} {length}")]), "OK");
    }

    /// Whether a client has recorded a default grace period of this process, which may have ended.
    #[track_caller]
    pub fn has_begun_default_grace(&self) -> bool {
        let incarnation = incarnation(&mut self.connect()).ok().flatten().expect("INFO names the process");
        self.cli(&["GET", RECORD]).starts_with(&incarnation)
    }

    /// Waits until exactly this many clients listen for a flush of the database.
    #[track_caller]
    pub fn await_flush_listeners(&self, database: u8, count: usize) {
        let (channel, count) = (format!("leasehold:held:{database}"), count.to_string());
        crate::eventually("as many clients listen for a flush", || {
            self.cli(&["PUBSUB", "NUMSUB", &channel]).lines().last() == Some(&count)
        });
    }

    /// Keeps keys from expiring, and so the period of a flush from ending. Requires
    /// [`own_clock`](crate::servers::Builder::own_clock).
    pub fn stop_clock(&self) {
        self.wall_clock.as_ref().expect("started with own_clock").set_stopped(true);
    }

    /// Undoes [`stop_clock`](Self::stop_clock). The clock jumps ahead by the time that it has missed.
    pub fn resume_clock(&self) {
        self.wall_clock.as_ref().expect("started with own_clock").set_stopped(false);
    }
}

fn incarnation(server: &mut Client) -> io::Result<Option<String>> {
    let info = format!("{}\n{}", server.call(&["INFO", "server"])?, server.call(&["INFO", "replication"])?);
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name));
    let former = field("master_replid2:").map(|id| id.trim_start_matches('0')).filter(|id| !id.is_empty());
    let role = if field("role:") == Some("slave") { "replica" } else { "master" };
    Ok(field("run_id:").map(|id| format!("{id}-{}-{role}", former.unwrap_or("0"))))
}
