//! Serves one connection. A statement that the stand-in does not know is a panic.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Buf as _;
use leasehold::clock::{Instant, now, timeout_at};
use leasehold::stores::postgres::DEFAULT_TIMEOUT;
use tokio::io::AsyncReadExt as _;

use super::cluster::{Activity, Cluster, Process, Replication};
use super::default_grace::{QUESTION, RECLAIMS, statements};
use super::grace::{Call, GRACE_LEFT, SUBMIT_WITH_GRACE};
use super::list;
use super::recording::{self, Exchange};
use super::rules::{Item, REPLY, Transaction, sorted};
use super::tables::Tables;
use super::wire::Type::{Bool, Int4, Int8, Text};
use super::wire::{self, Column, Kind, Request, Table, completion, elements, int4, int8, message};
use crate::checks;
use crate::host::origin;
use crate::machine::Machine;
use crate::network::Connection;
use crate::plan::{Setting, plan, setting_of};
use crate::random::chance;
use crate::trace;

const LOGIN: u32 = 3 << 16;
const CANCEL: u32 = 80_877_102;

const CALL: &str = "SELECT * FROM \"leasehold\".";
const STATE: &str = "SELECT (SELECT max(version) FROM \"leasehold\".leasehold_version) AS version,";
const GRACE_STATE: &str = "SELECT pg_has_role(proowner, 'USAGE') AND";
const GRACE_LENGTH: &str = "SELECT length AS span FROM \"leasehold\".grace";
const PROBE: &str = "SELECT pg_notify($1, $2)::text, $1 IN (SELECT pg_listening_channels()) AS is_listening";
const NOTIFY: &str = "SELECT count(pg_notify(channel, message)) FROM unnest($1, $2) n (channel, message)";
const SETUP: &str = "SELECT pg_is_in_recovery() AS standby,";
const IDENTITY: &str = "SELECT current_setting('leasehold.identity', true)";
const ASYNCHRONOUS: &str = "SELECT WHERE current_setting('synchronous_commit')";
const RESULT: &str = "SELECT current_setting('leasehold.result')";
const SUBMIT: &str = "submit($1::json, $2::regclass)";
const SHORTCUT: &str = "shortcut($1, $2, $3, $4, $5)";
const RENEW: &str = "renew($1, $2, $3, $4)";
const HEARTBEAT: &str = "heartbeat($1, $2, $3, $4, $5)";

const COUNT: &[Column] = &[("count", Int8)];
const SETUP_COLUMNS: &[Column] = &[
    ("standby", Bool),
    ("read_only", Bool),
    ("direct", Bool),
    ("plpgsql", Bool),
    ("version", Text),
    ("fsync", Bool),
    ("synchronous", Bool),
];

/// The server has crashed.
struct Crashed;

struct Session {
    cluster: Rc<Cluster>,
    pid: u32,
    /// The setting `leasehold.is_direct`.
    is_direct: Cell<bool>,
    /// The setting `leasehold.result`.
    result: String,
    /// The transaction's status, as in `ReadyForQuery`.
    status: u8,
    /// The SQL of the prepared statements, by name.
    prepared: BTreeMap<String, Rc<str>>,
}

pub(super) async fn serve(cluster: Rc<Cluster>, mut connection: Connection) -> Option<()> {
    let mut startup = vec![0; connection.read_u32().await.ok()? as usize - 4];
    connection.read_exact(&mut startup).await.ok()?;
    let mut startup = &startup[..];
    let code = startup.get_u32();
    if code == CANCEL {
        trace!("gets a cancel request");
        cluster.processes.borrow_mut().get_mut(&startup.get_u32())?.activity = Activity::Idle;
        cluster.changed.notify_waiters();
        return None;
    }
    assert_eq!(code, LOGIN, "the stand-in has no TLS");
    let (pid, machine) = (cluster.last_pid.get() + 1, Machine::current());
    cluster.last_pid.set(pid);
    let process =
        Process { machine, connection: connection.clone(), channel: None, activity: Activity::Idle };
    cluster.processes.borrow_mut().insert(pid, process);
    let key = [pid.to_be_bytes(), [0; 4]].concat();
    connection.send(&[message(b'R', &[0; 4]), message(b'K', &key), message(b'Z', b"I")].concat());
    let mut session = Session {
        cluster,
        pid,
        is_direct: Cell::new(false),
        result: String::new(),
        status: b'I',
        prepared: BTreeMap::new(),
    };
    session.serve(&mut connection).await.ok()?;
    session.cluster.processes.borrow_mut().remove(&pid).map(drop)
}

fn bigint(mut value: &[u8]) -> i64 {
    value.get_i64()
}

impl Session {
    async fn serve(&mut self, connection: &mut Connection) -> Result<(), Crashed> {
        let mut input = Vec::with_capacity(1024);
        while connection.read_buf(&mut input).await.is_ok_and(|len| len > 0) {
            while let Some(requests) = Request::transaction(&input) {
                let mut output = Vec::new();
                for request in &requests {
                    let prepared =
                        (request.kind == Kind::Execute).then(|| self.prepared[request.name].clone());
                    let sql = prepared.as_deref().unwrap_or(request.sql);
                    trace!("{:?}: {:.40}", connection.client(), sql.rsplit("; ").next().unwrap_or(""));
                    output.extend(self.answer(request, sql).await?);
                }
                connection.send(&output);
                let len: usize = requests.iter().map(|request| request.bytes.len()).sum();
                input.drain(..len);
            }
        }
        Ok(())
    }

    fn process<T>(&self, work: impl FnOnce(&mut Process) -> T) -> Result<T, Crashed> {
        self.cluster.processes.borrow_mut().get_mut(&self.pid).map(work).ok_or(Crashed)
    }

    /// Waits while `is_blocked`. Returns false if a cancel request or the deadline comes first.
    async fn wait(
        &self,
        activity: Activity,
        deadline: Instant,
        is_blocked: impl Fn(&Cluster) -> bool,
    ) -> Result<bool, Crashed> {
        if !is_blocked(&self.cluster) {
            return Ok(true);
        }
        self.process(|process| process.activity = activity)?;
        trace!("   {activity:?}");
        while self.process(|process| process.activity)? == activity
            && is_blocked(&self.cluster)
            && timeout_at(deadline, self.cluster.changed.notified()).await.is_some()
        {}
        self.process(|process| process.activity = Activity::Idle)?;
        self.cluster.changed.notify_waiters();
        Ok(!is_blocked(&self.cluster))
    }

    /// The error of a call that cannot begin.
    async fn refusal(&self, call: &str) -> Result<Option<Vec<u8>>, Crashed> {
        let are_rows_locked = |cluster: &Cluster| {
            cluster.processes.borrow().values().any(|it| it.activity == Activity::WaitsForStandby)
        };
        let statement_timeout = now().plus(DEFAULT_TIMEOUT * 9 / 10);
        if !self.wait(Activity::WaitsForRows, statement_timeout, are_rows_locked).await? {
            return Ok(Some(wire::error("57014", "canceling statement")));
        }
        // Some rows still fit into pages that exist.
        let fits = || plan().is_stormy() && chance(0.3);
        let writes =
            [SUBMIT, SUBMIT_WITH_GRACE, SHORTCUT, RENEW, HEARTBEAT].contains(&Call::parse(call).function);
        if self.cluster.is_full.get() && writes && !fits() {
            return Ok(Some(wire::error("53100", "could not extend file")));
        }
        Ok(None)
    }

    /// The messages that precede the execution, and whether there is one.
    fn begin(&mut self, request: &Request<'_>) -> (Vec<u8>, bool) {
        let [parsed, bound, closed] = b"123".map(|kind| message(kind, b""));
        let signature = message(b't', request.signature);
        match request.kind {
            Kind::Simple => (Vec::new(), true),
            Kind::Unnamed => ([parsed, bound, signature].concat(), true),
            Kind::Execute => (bound, true),
            Kind::Close => (closed, false),
            Kind::Prepare => {
                assert!(!self.cluster.is_pooled, "a pooler would lose a named statement");
                let columns =
                    match Call::parse(request.sql.strip_prefix(CALL).unwrap_or(request.sql)).function {
                        SHORTCUT => REPLY,
                        NOTIFY => COUNT,
                        sql => panic!("the stand-in cannot prepare {sql}"),
                    };
                self.prepared.insert(request.name.into(), request.sql.into());
                ([parsed, signature, wire::description(columns)].concat(), false)
            }
        }
    }

    async fn answer(&mut self, request: &Request<'_>, sql: &str) -> Result<Vec<u8>, Crashed> {
        let (reply, executes) = self.begin(request);
        // Reclaims need rows and space, like `submit`.
        let call = sql.strip_prefix(CALL).or_else(|| sql.contains(RECLAIMS).then_some(SUBMIT));
        if let Some(call) = call.filter(|_| executes)
            && let Some(error) = self.refusal(call).await?
        {
            self.status = if self.status == b'T' { b'E' } else { b'I' };
            return Ok([reply, error, message(b'Z', &[self.status])].concat());
        }
        let (session, now, bytes) = (self.pid, self.cluster.micros(), request.bytes.to_vec());
        let mut exchange = Exchange { session, now, request: bytes, reply, ..Exchange::default() };
        exchange.open_sessions = self.cluster.processes.borrow().keys().copied().collect();
        exchange.timeline = self.cluster.timeline.get();
        exchange.started = self.cluster.started.get();
        exchange.was_standby = self.cluster.was_standby();
        for sql in statements(sql).into_iter().filter(|_| executes) {
            let reply = self.execute(sql, request, &mut exchange)?;
            exchange.reply.extend(reply);
        }
        checks::servers_changed();
        // A lone server does not do what a standby or a pooler does.
        let is_up_to_pooler = request.sql.contains("LISTEN") || request.sql.contains(SETUP);
        // Each real server has a random identity.
        let differs = self.cluster.is_pooled && is_up_to_pooler || request.sql.contains(IDENTITY);
        if Machine::current() == self.cluster.primary() && !differs {
            recording::add(&exchange);
        }
        if exchange.needs_flush
            && !self.wait(Activity::WaitsForStandby, Instant::FAR, Cluster::lacks_required_standby).await?
        {
            exchange.reply.extend(wire::unreplicated());
        }
        Ok([exchange.reply, message(b'Z', &[self.status])].concat())
    }

    fn execute(
        &mut self,
        sql: &str,
        request: &Request<'_>,
        exchange: &mut Exchange,
    ) -> Result<Vec<u8>, Crashed> {
        let (verb, rest) = sql.split_once(' ').unwrap_or((sql, ""));
        // A backend that a pooler has lent listens for whichever client has it next.
        let channel = (verb == "LISTEN" && !self.cluster.is_pooled).then(|| rest.to_owned());
        self.process(|_| ())?;
        match verb {
            "BEGIN" => self.status = b'T',
            "COMMIT" if std::mem::replace(&mut self.status, b'I') == b'E' => {
                return Ok(completion("ROLLBACK"));
            }
            "DO" if sql.starts_with(QUESTION) || sql.starts_with(RECLAIMS) => {
                self.result = self.run_block(sql, exchange);
            }
            "COMMIT" | "SET" | "DO" => {}
            "LISTEN" | "UNLISTEN" => self.process(|process| process.channel = channel)?,
            _ => return Ok(self.select(sql, &request.parameters, exchange).encode(request.kind)),
        }
        Ok(completion(verb))
    }

    fn client(&self) -> Machine {
        self.cluster.processes.borrow()[&self.pid].connection.client()
    }

    /// Runs a function of the schema, and tells the checks if it grants a lock to a default client.
    fn call_and_report(&self, call: &str, parameters: &[Option<&[u8]>], exchange: &mut Exchange) -> Table {
        let holders = || -> Vec<_> {
            checks::names().iter().flat_map(|name| self.cluster.holds(name)).map(|hold| hold.id).collect()
        };
        let (before, mut run) = (holders(), || self.call(call, parameters, exchange));
        let has_reclaims = call.starts_with(SUBMIT_WITH_GRACE)
            && sorted(parameters[0].expect("requests")).iter().any(|request| request["verb"] == "reclaim");
        let table = if has_reclaims && plan().grace.is_none() {
            checks::reclaiming(self.client(), run)
        } else {
            run()
        };
        if holders().iter().any(|id| !before.contains(id) && setting_of(origin(*id)) == Setting::Default) {
            checks::claim_arrives(Machine::current(), self.client());
        }
        table
    }

    fn run_block(&self, block: &str, exchange: &mut Exchange) -> String {
        assert_eq!(Machine::current(), self.cluster.primary(), "a standby is asked about its grace period");
        let run = |tables: &mut Tables| {
            let mut transaction = Transaction::new(tables, exchange.now, None, &[], exchange.started);
            let result = if block.starts_with(QUESTION) {
                transaction.default_grace(block, exchange.timeline, exchange.was_standby)
            } else {
                transaction.default_reclaim(block)
            };
            exchange.needs_flush = transaction.needs_flush;
            result
        };
        let result = checks::reclaiming(self.client(), || self.cluster.commit(run));
        trace!("   {result}");
        if let ["recorded", _, _, _, ends, _] = result.split(' ').collect::<Vec<_>>()[..] {
            let left = ends.parse::<i64>().expect("a time") - exchange.now;
            checks::period_reported(Machine::current(), Duration::from_micros(left.try_into().unwrap_or(0)));
        }
        if exchange.needs_flush {
            self.cluster.flush();
        }
        result
    }

    fn select(&self, sql: &str, parameters: &[Option<&[u8]>], exchange: &mut Exchange) -> Table {
        let (cluster, parameter) = (&self.cluster, |at: usize| parameters[at].expect("a value"));
        match sql {
            "SELECT" => Table::of_row(&[], &[]),
            _ if sql.starts_with(ASYNCHRONOUS) => Table { columns: &[], rows: Vec::new() },
            RESULT => Table::of_row(&[("current_setting", Text)], &[self.result.as_bytes()]),
            _ if sql.starts_with(STATE) => Table::of_row(
                &[
                    ("version", Int4),
                    ("has_cleanup", Bool),
                    ("has_keys", Bool),
                    ("identity", Int8),
                    ("revision", Int4),
                    ("has_shortcut", Bool),
                    ("may_upgrade", Bool),
                ],
                &[&int4(1), &[1], &[1], &int8(1), &int4(7), &[u8::from(cluster.has_shortcut.get())], &[1]],
            ),
            _ if sql.starts_with(GRACE_STATE) => {
                Table::of_row(&[("may_upgrade", Bool), ("is_outdated", Bool)], &[&[1], &[0]])
            }
            // It follows `grace_left`, and all clients have one length.
            GRACE_LENGTH => Table::of_row(
                &[("span", Int8)],
                &[&int8(plan().longest_grace().expect("a grace").as_micros())],
            ),
            PROBE => {
                self.notify(parameter(0), parameter(1), exchange);
                Table::of_row(&[("pg_notify", Text), ("is_listening", Bool)], &[b"", &[0]])
            }
            NOTIFY => {
                let (channels, payloads) = (elements(parameter(0)), elements(parameter(1)));
                for (channel, payload) in channels.iter().flatten().zip(payloads.iter().flatten()) {
                    self.notify(channel, payload, exchange);
                }
                Table::of_row(COUNT, &[&int8(channels.len())])
            }
            _ if sql.starts_with(SETUP) => self.set_up(sql),
            _ if sql.starts_with(IDENTITY) => {
                let identity = format!("1/{:08X}", cluster.timeline.get());
                Table::of_row(&[("current_setting", Text)], &[identity.as_bytes()])
            }
            _ => self.call_and_report(sql.strip_prefix(CALL).unwrap_or(sql), parameters, exchange),
        }
    }

    fn set_up(&self, sql: &str) -> Table {
        let (cluster, flag) = (&self.cluster, |is_on: bool| Some(vec![if is_on { b't' } else { b'f' }]));
        self.is_direct.set(!cluster.is_pooled && sql.contains("'leasehold.is_direct', 'on'"));
        let is_standby = Machine::current() != cluster.primary();
        let row = vec![
            flag(is_standby),
            flag(is_standby),
            flag(true).filter(|_| !cluster.is_pooled),
            flag(true),
            Some(b"15.0".to_vec()),
            flag(true),
            flag(cluster.replication == Replication::Synchronous),
        ];
        Table { columns: SETUP_COLUMNS, rows: vec![row] }
    }

    fn call(&self, call: &str, parameters: &[Option<&[u8]>], exchange: &mut Exchange) -> Table {
        assert_eq!(Machine::current(), self.cluster.primary(), "a standby is asked for {call}");
        let (now, parameter) = (exchange.now, |at: usize| parameters[at].expect("a value"));
        if let Some((read, condition)) = call.split_once(" WHERE ") {
            // The server locks the tables that a statement names before it takes the snapshot.
            let names_tables = [".lock", ".holder", ".waiter"].iter().all(|table| condition.contains(table));
            let (stored, empty) = (self.cluster.tables(), Tables::default());
            let tables = if self.cluster.is_rewriting.get() && !names_tables { &empty } else { &*stored };
            match read {
                "list_one($1, $2::regclass)" => return list::one(tables, parameter(0), now),
                "list_held($1, $2, $3)" => {
                    return list::held(tables, parameter(0), parameter(1), bigint(parameter(2)), now);
                }
                "list_waits($1)" => return list::waits(tables, parameter(0), now),
                _ => {}
            }
        }
        let items = |tokens: Option<usize>, spans: usize| -> Vec<Item<'_>> {
            let [names, ids, spans] = [0, 1, spans].map(|at| elements(parameter(at)));
            let tokens = tokens.map_or(vec![None; ids.len()], |at| elements(parameter(at)));
            let item = |at: usize| {
                let token = tokens[at].map(bigint);
                Some(Item { name: names[at]?, id: ids[at]?, token, span: bigint(spans[at]?) })
            };
            (0..ids.len()).map(|at| item(at).expect("an item")).collect()
        };
        let Call { function: call, length, is_skipped_in_grace, server } = Call::parse(call);
        if server.is_some()
            && server != self.cluster.tables().default_grace.map(|it| (exchange.timeline, it.id))
        {
            return Table { columns: REPLY, rows: Vec::new() };
        }
        let table = self.cluster.commit(|tables| {
            let session = self.is_direct.get().then_some(self.pid);
            let mut transaction =
                Transaction::new(tables, now, session, &exchange.open_sessions, exchange.started);
            let left = length
                .map_or(0, |length| transaction.grace_left(exchange.timeline, exchange.started, length));
            let table = match call {
                SHORTCUT | HEARTBEAT if is_skipped_in_grace && left > 0 => {
                    Table { columns: REPLY, rows: Vec::new() }
                }
                GRACE_LEFT => Table::of_row(&[("grace_left", Int8)], &[&int8(left)]),
                SUBMIT_WITH_GRACE => transaction.submit_with_grace(parameter(0), left),
                SUBMIT => transaction.submit(parameter(0)),
                SHORTCUT => {
                    assert!(self.cluster.has_shortcut.get(), "the role may not call it");
                    transaction.shortcut(&[0, 1, 2, 3, 4].map(|at| elements(parameter(at))))
                }
                RENEW => transaction.renew(&items(Some(2), 3)),
                HEARTBEAT => transaction.heartbeat(&items(None, 2), parameter(3), bigint(parameter(4))),
                _ => panic!("the stand-in does not know the statement {call}"),
            };
            exchange.needs_flush = transaction.needs_flush;
            // More often than a real server, so that short runs have it.
            exchange.cleans_up = [SUBMIT, SUBMIT_WITH_GRACE, SHORTCUT].contains(&call)
                && fastrand::usize(..16) < table.rows.len();
            if exchange.cleans_up {
                tables.clean_up(now);
            }
            table
        });
        if exchange.needs_flush || plan().is_stormy() && chance(0.1) {
            self.cluster.flush();
        }
        table
    }

    fn notify(&self, channel: &[u8], payload: &[u8], exchange: &mut Exchange) {
        for (pid, process) in self.cluster.processes.borrow().iter() {
            if process.channel.as_ref().is_some_and(|own| own.as_bytes() == channel) {
                let notification = wire::notification(channel, payload);
                process.connection.send(&notification);
                exchange.notifications.push((*pid, notification));
            }
        }
    }
}
