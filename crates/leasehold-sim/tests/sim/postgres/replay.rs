//! Sends the requests of simulated runs to a real server, one at a time, and compares all that they cause.

use std::collections::BTreeMap;
use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;

use leasehold::stores::postgres::{PostgresConfig, schema_sql};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::postgres::{PostgresServer, Session};
use leasehold_sim::simulate;
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::postgres::{Exchange, message, next_message, next_text, record};

/// The replay ends when it has seen all of these in requests or replies, and at least `EXCHANGES`.
const VARIETY: [&str; 24] = [
    "granted",
    "queued",
    "busy",
    "withdrawn",
    "released",
    "not held",
    "held by other",
    r#""verb":"revoke""#,
    r#""mode":"s""#,
    r#""mode":"p2-3""#,
    "submit(",
    "shortcut(",
    "renew(",
    "heartbeat(",
    "list_one(",
    "list_waits(",
    "count(pg_notify",
    "BEGIN",
    "grace_left(",
    "in grace",
    "reclaimed",
    "recorded 00000001 ",
    "DO $default_reclaim$",
    "starts_with(",
];
const EXCHANGES: usize = 2_000;

/// Gives the test control of the time, process ids, the timeline and the cleanup, and shows it which commits are flushed.
const CONTROLS: &str = "
    SET search_path = leasehold;
    CREATE SEQUENCE now; CREATE SEQUENCE pid; CREATE SEQUENCE cleans_up MINVALUE 0; CREATE SEQUENCE flushes;
    CREATE OR REPLACE FUNCTION clock() RETURNS bigint LANGUAGE sql AS 'SELECT last_value FROM leasehold.now';
    CREATE SEQUENCE timeline MINVALUE 0; CREATE SEQUENCE started MINVALUE 0;
    CREATE OR REPLACE FUNCTION incarnation(writer text) RETURNS text LANGUAGE sql
      AS $$ SELECT t.last_value || '/' || s.last_value FROM leasehold.timeline t, leasehold.started s $$;
    CREATE SEQUENCE was_standby MINVALUE 0;
    ALTER FUNCTION pg_walfile_name RENAME TO real_walfile_name;
    ALTER FUNCTION pg_last_wal_receive_lsn RENAME TO real_receive_lsn;
    ALTER FUNCTION pg_last_xact_replay_timestamp RENAME TO real_replay_timestamp;
    CREATE FUNCTION pg_catalog.pg_walfile_name(pg_lsn) RETURNS text LANGUAGE sql
      AS $$ SELECT lpad(upper(to_hex(last_value)), 8, '0') FROM leasehold.timeline $$;
    CREATE FUNCTION pg_catalog.pg_last_wal_receive_lsn() RETURNS pg_lsn LANGUAGE sql
      AS $$ SELECT '0/1'::pg_lsn FROM leasehold.was_standby WHERE last_value = 1 $$;
    CREATE FUNCTION pg_catalog.pg_last_xact_replay_timestamp() RETURNS timestamptz LANGUAGE sql AS 'SELECT now()';
    CREATE OR REPLACE FUNCTION require_flush() RETURNS text LANGUAGE sql
      AS $$ SELECT nextval('leasehold.flushes')::text $$;
    DO $$ BEGIN EXECUTE replace(pg_get_functiondef('submit'::regproc),
      'random() * 64 < cardinality(replies)', '(SELECT last_value = 1 FROM cleans_up)'); END $$;
    DO $$ BEGIN EXECUTE replace(pg_get_functiondef('shortcut'::regproc), 'random() * 64 < served',
      'served = cardinality(requests) AND (SELECT last_value = 1 FROM leasehold.cleans_up)'); END $$;
    DO $$ BEGIN EXECUTE replace(pg_get_functiondef('is_alive(text, bigint, bigint)'::regprocedure),
      'date_part(''epoch'', pg_postmaster_start_time()) * 1000000', 'SELECT last_value FROM leasehold.started'); END $$;
    SELECT nextval('flushes')";
const RESET: &str = "DELETE FROM lock; DELETE FROM holder; DELETE FROM tombstone; \
    DELETE FROM waiter; DELETE FROM grace; UPDATE cleanup SET token_floor = 0";

/// A message's kind, and its body without what only a real server knows.
type Message = (char, String);
type Falsify = fn(&mut Exchange);

#[derive(Debug, PartialEq, Eq)]
struct Effects {
    reply: Vec<Message>,
    needs_flush: bool,
    notifications: BTreeMap<u32, Vec<Message>>,
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

fn messages(mut bytes: &[u8]) -> Vec<Message> {
    let all = std::iter::from_fn(|| next_message(&mut bytes));
    let comparable = |(kind, mut body): (u8, &[u8])| {
        let mut text = String::new();
        match kind {
            b'T' => {
                body = &body[2..];
                while !body.is_empty() {
                    let (name, field) = (next_text(&mut body), body.split_off(..18).unwrap());
                    text = format!("{text}{name} {:?} ", &field[6..10]);
                }
            }
            // Without the sender's process id.
            b'A' => text = body[4..].escape_ascii().to_string(),
            _ => text = body.escape_ascii().to_string(),
        }
        (char::from(kind), text)
    };
    all.map(comparable).collect()
}

/// Leaves out what the request does not determine.
fn normalized(mut reply: Vec<Message>, request: &[u8]) -> Vec<Message> {
    reply.retain(|(kind, _)| *kind != 'D' || !contains(request, "AS identity"));
    if contains(request, "server_version") {
        // The version and the settings follow four flags.
        let flags = r"\x00\x07".len() + 4 * r"\x00\x00\x00\x01t".len();
        reply.iter_mut().filter(|(kind, _)| *kind == 'D').for_each(|(_, row)| row.truncate(flags));
    }
    if contains(request, "renew(") || contains(request, "heartbeat(") {
        // Their rows come from joins.
        reply.sort();
    }
    reply
}

struct Backend(BufReader<TcpStream>);

impl Backend {
    fn connect(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut backend = Self(BufReader::new(stream));
        backend.call(&message(0, b"\0\x03\0\0user\0tester\0database\0postgres\0\0")[1..]);
        backend
    }

    /// Returns the messages before `ReadyForQuery`.
    fn call(&mut self, request: &[u8]) -> Vec<Message> {
        self.0.get_mut().write_all(request).unwrap();
        let mut reply = Vec::new();
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head).unwrap();
            let mut body = vec![0; u32::from_be_bytes(head[1..].try_into().unwrap()) as usize - 4];
            self.0.read_exact(&mut body).unwrap();
            match head[0] {
                b'Z' => return messages(&reply),
                // A setting has changed.
                b'S' => {}
                kind => reply.extend(message(kind, &body)),
            }
        }
    }
}

/// The request for a server with other process ids, which may be slow.
fn adapted(exchange: &Exchange) -> Vec<u8> {
    let Some((b'Q', sql)) = next_message(&mut &exchange.request[..]) else { return exchange.request.clone() };
    if contains(&exchange.reply, "ROLLBACK") {
        // The request that aborted the transaction was refused by a fault, and is not on the tape.
        return message(b'Q', b"ROLLBACK\0");
    }
    let sql = String::from_utf8_lossy(sql).replace("_timeout = ", "_timeout = 9999").replace("'1800'", "'0'");
    let sql = sql.replace("(random() * 1e15)::bigint", "now");
    message(b'Q', sql.replace(&format!("pg_backend_pid() = {} ", exchange.session), "true ").as_bytes())
}

/// A prepared statement has no SQL, and only this one replies with a single column.
fn is_prepared_notify(exchange: &Exchange) -> bool {
    let is_single = |(kind, body): &Message| *kind == 'D' && body.starts_with(r"\x00\x01");
    exchange.request[0] == b'B' && messages(&exchange.reply).iter().any(is_single)
}

struct Replayer {
    control: Session,
    flushes: String,
    /// By the stand-in's process id.
    sessions: BTreeMap<u32, Backend>,
    idle: Vec<Backend>,
    server: PostgresServer,
}

impl Replayer {
    fn start() -> Self {
        let server = PostgresServer::start();
        let mut control = server.session();
        let schema = schema_sql(&PostgresConfig::from_url(&format!("{}?grace=1s", server.url())).unwrap());
        control.sql(&schema.replace("pg_backend_pid()", "(SELECT last_value::integer FROM leasehold.pid)"));
        let flushes = control.sql(CONTROLS);
        Self { control, flushes, sessions: BTreeMap::new(), idle: Vec::new(), server }
    }

    /// Describes the first difference.
    fn replay(&mut self, tape: &[Exchange]) -> Result<(), String> {
        self.close_sessions_except(&[]);
        self.control.sql(RESET);
        for (at, exchange) in tape.iter().enumerate() {
            self.close_sessions_except(&exchange.open_sessions);
            let (real, simulated) = (self.send(exchange), recorded(exchange));
            if real != simulated {
                let request = exchange.request.escape_ascii();
                return Err(format!(
                    "request {at}: {request}\n     real: {real:?}\nsimulated: {simulated:?}"
                ));
            }
        }
        Ok(())
    }

    fn close_sessions_except(&mut self, open: &[u32]) {
        for (session, mut backend) in std::mem::take(&mut self.sessions) {
            if open.contains(&session) {
                self.sessions.insert(session, backend);
            } else {
                // The stand-in has committed a pooled statement even if it crashed before COMMIT.
                let reset =
                    b"COMMIT; UNLISTEN *; DEALLOCATE ALL; RESET ALL; SELECT pg_advisory_unlock_all()\0";
                backend.call(&message(b'Q', reset));
                self.idle.push(backend);
            }
        }
    }

    fn send(&mut self, exchange: &Exchange) -> Effects {
        if let Some(survivors) = &exchange.survivors {
            self.control.sql(&format!("{RESET}; {survivors}"));
        }
        let Exchange { session, now, timeline, started, .. } = exchange;
        let [cleans_up, was_standby] = [exchange.cleans_up, exchange.was_standby].map(u8::from);
        self.control.sql(&format!(
            "SELECT setval('now', {now}), setval('timeline', {timeline}), setval('started', {started}), \
             setval('cleans_up', {cleans_up}), setval('was_standby', {was_standby}), setval('pid', {session})"
        ));
        let connect = || self.idle.pop().unwrap_or_else(|| Backend::connect(self.server.port()));
        let reply = self.sessions.entry(exchange.session).or_insert_with(connect).call(&adapted(exchange));
        let (own, reply): (Vec<_>, _) = reply.into_iter().partition(|(kind, _)| *kind == 'A');
        let mut notifications = BTreeMap::from([(exchange.session, own)]);
        if contains(&exchange.request, "pg_notify") || is_prepared_notify(exchange) {
            // A backend delivers its notifications before it ends a statement.
            for (session, backend) in &mut self.sessions {
                let received = backend.call(&message(b'Q', b"SELECT\0")).into_iter();
                notifications.entry(*session).or_default().extend(received.filter(|(kind, _)| *kind == 'A'));
            }
        }
        notifications.retain(|_, received| !received.is_empty());
        let flushes = self.control.sql("SELECT last_value FROM flushes");
        let needs_flush = std::mem::replace(&mut self.flushes, flushes) != self.flushes;
        Effects { reply: normalized(reply, &exchange.request), needs_flush, notifications }
    }
}

fn recorded(exchange: &Exchange) -> Effects {
    let mut notifications = BTreeMap::<_, Vec<_>>::new();
    for (session, notification) in &exchange.notifications {
        notifications.entry(*session).or_default().extend(messages(notification));
    }
    let reply = normalized(messages(&exchange.reply), &exchange.request);
    Effects { reply, needs_flush: exchange.needs_flush, notifications }
}

fn tape(seed: u64) -> Vec<Exchange> {
    let store = STORES.iter().find(|store| store.name == "postgres").unwrap();
    let store = if seed % 2 == 1 { &store.always_with_grace().unwrap() } else { store };
    record(|| drop(simulate(store, seed)))
}

/// `LEASEHOLD_REPLAY` sets another number of requests.
#[test]
#[ignore = "needs postgres"]
fn stand_in_does_what_a_real_server_does() {
    let wanted = std::env::var("LEASEHOLD_REPLAY").map_or(EXCHANGES, |count| count.parse().unwrap());
    let (mut replayer, mut unseen, mut count) = (Replayer::start(), VARIETY.to_vec(), 0);
    for seed in 0.. {
        assert!(seed < 500 + wanted as u64 / 10, "no run has {unseen:?}");
        let (tape, unseen_before) = (tape(seed), unseen.len());
        unseen.retain(|text| !tape.iter().any(|it| contains(&it.request, text) || contains(&it.reply, text)));
        if count < wanted || unseen.len() < unseen_before {
            replayer.replay(&tape).unwrap_or_else(|difference| panic!("seed {seed}, {difference}"));
            count += tape.len();
        }
        if count >= wanted && unseen.is_empty() {
            return println!("{count} requests had the same effects");
        }
    }
}

#[test]
#[ignore = "needs postgres"]
fn comparison_notices_a_falsified_reply_flush_or_notification() {
    let hands_off = |it: &Exchange| contains(&it.request, "count(pg_notify") && !it.notifications.is_empty();
    let grants = |it: &Exchange| contains(&it.reply, "granted");
    let tape = (0..100).map(tape).find(|tape| tape.iter().any(hands_off)).unwrap();
    let (grant, hand_off) = (tape.iter().position(grants).unwrap(), tape.iter().position(hands_off).unwrap());
    let falsifications: [(usize, Falsify); 3] = [
        (grant, |exchange| exchange.now += 1),
        (grant, |exchange| exchange.needs_flush = false),
        (hand_off, |exchange| exchange.notifications[0].0 += 1000),
    ];
    let mut replayer = Replayer::start();
    for (at, falsify) in falsifications {
        let mut tape = tape.clone();
        falsify(&mut tape[at]);
        let difference = replayer.replay(&tape).unwrap_err();
        assert!(difference.starts_with(&format!("request {at}:")), "{difference}");
    }
}
