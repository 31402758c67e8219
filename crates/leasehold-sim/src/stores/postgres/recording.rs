//! Records what the stand-in does, for a comparison with a real server.

use std::cell::RefCell;
use std::fmt::Write as _;

use super::default_grace::Record;
use super::tables::{Claim, Contact, Holder, Tables, Waiter};

/// One request and all of its effects.
#[derive(Clone, Debug, Default)]
pub struct Exchange {
    /// The process id of its session.
    pub session: u32,
    /// The process ids of all open sessions.
    pub open_sessions: Vec<u32>,
    /// The server's time in microseconds.
    pub now: i64,
    /// The number of promotions so far.
    pub timeline: u32,
    /// Whether the server was a standby in the last two minutes.
    pub was_standby: bool,
    /// When the server started, in microseconds.
    pub started: i64,
    /// If commits were lost just before it: the SQL that fills empty tables with what was left.
    pub survivors: Option<String>,
    /// The client's messages.
    pub request: Vec<u8>,
    /// The server's messages.
    pub reply: Vec<u8>,
    /// Whether the random cleanup ran.
    pub cleans_up: bool,
    /// Whether the commit waited for the disk.
    pub needs_flush: bool,
    /// The messages that it caused, each with the session that received it.
    pub notifications: Vec<(u32, Vec<u8>)>,
}

#[derive(Default)]
struct Tape {
    exchanges: Vec<Exchange>,
    is_running: bool,
    survivors: Option<String>,
}

thread_local! {
    static TAPE: RefCell<Tape> = RefCell::default();
}

/// Returns the exchanges of `run` that the server did not refuse.
pub fn record(run: impl FnOnce()) -> Vec<Exchange> {
    TAPE.set(Tape { is_running: true, ..Tape::default() });
    run();
    TAPE.take().exchanges
}

pub(super) fn add(exchange: &Exchange) {
    TAPE.with_borrow_mut(|tape| {
        if tape.is_running {
            tape.exchanges.push(Exchange { survivors: tape.survivors.take(), ..exchange.clone() });
        }
    });
}

pub(super) fn go_back_to(tables: &Tables) {
    TAPE.with_borrow_mut(|tape| tape.survivors = tape.is_running.then(|| dump(tables)));
}

fn literal(bytes: &[u8]) -> String {
    let mut text = String::from("'\\x");
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    text + "'"
}

fn dump(tables: &Tables) -> String {
    let mut sql = vec![format!("UPDATE cleanup SET token_floor = {}", tables.token_floor)];
    let mut insert = |table: &str, row: String| {
        sql.push(format!("INSERT INTO {table} OVERRIDING SYSTEM VALUE VALUES ({row})"));
    };
    for (name, lock) in &tables.locks {
        let name = literal(name);
        insert("lock", format!("{name}, nullif({}, 0)", lock.last_token.unwrap_or(0)));
        for Holder { claim: Claim { id, mode, record, .. }, token, since, expires } in lock.holders.values() {
            let (id, record) = (literal(id), literal(record));
            insert("holder", format!("{name}, {id}, '{mode}', {token}, {since}, {expires}, {record}"));
        }
        for Waiter { claim: Claim { id, mode, ttl, tokens, record }, place, since, contact } in &lock.waiters
        {
            let Contact { alive_until, channel, attempt, session } = contact;
            let session = session.map_or_default(|pid| format!(" {pid}"));
            let claim = format!("{}, '{mode}', {ttl}, {tokens}", literal(id));
            let contact = format!("{alive_until}, '{}{session}', {attempt}", channel.escape_ascii());
            insert("waiter", format!("{name}, {place}, {claim}, {since}, {contact}, {}", literal(record)));
        }
    }
    for ((name, id), expires) in &tables.tombstones {
        insert("tombstone", format!("{}, {}, {expires}", literal(name), literal(id)));
    }
    if let Some(Record { timeline, floor, id, ends }) = tables.default_grace {
        let key = format!(
            "SELECT convert_to(format('%s %s {timeline:08X} {floor} {id}', system_identifier, oid), 'UTF8') \
             FROM pg_control_system(), pg_database WHERE datname = current_database()"
        );
        insert("tombstone", format!("'', ({key}), (1::bigint << 62) + {ends}"));
    }
    if let Some(period) = tables.grace {
        let (length, ends) = (period.length.as_micros(), period.ends.unwrap_or_default().as_micros());
        let (timeline, started) = period.incarnation;
        insert("grace", format!("true, '{timeline}/{started}', {length}, nullif({ends}, 0)"));
    }
    sql.join("; ")
}
