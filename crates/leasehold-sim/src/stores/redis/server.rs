//! One server: its connections and the commands that do not concern keys.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};

use tokio::io::AsyncReadExt as _;

use super::keyspace::Keyspace;
use super::reply::{Bytes, Reply, lossy, parse};
use super::scripts;
use crate::machine::{Machine, Role};
use crate::network::{self, Connection};
use crate::plan::plan;
use crate::{checks, scheduler, trace};

/// The writes that a full server refuses, unless the script has already written.
const NEEDS_MEMORY: [&[u8]; 7] = [b"SET", b"SETRANGE", b"LPUSH", b"RPUSH", b"LSET", b"HSET", b"ZADD"];
const OTHER_WRITES: [&[u8]; 7] = [b"DEL", b"PEXPIRE", b"LPOP", b"RPOP", b"LREM", b"HDEL", b"ZREM"];

/// A stand-in for one Redis process.
#[derive(Debug)]
pub struct Server {
    /// Where it runs.
    pub machine: Machine,
    /// Where it listens.
    pub address: SocketAddr,
    pub(super) keyspace: RefCell<Keyspace>,
    pub(super) is_full: Cell<bool>,
    /// Changes with every restart.
    run_id: Cell<u64>,
    cached: RefCell<BTreeSet<Bytes>>,
    subscribers: RefCell<Vec<(Bytes, Client)>>,
}

#[derive(Clone, Debug)]
struct Client {
    connection: Connection,
    protocol: u8,
}

/// What the running script has done so far.
#[derive(Default)]
struct Effects {
    has_written: bool,
    messages: Vec<(Client, Reply)>,
}

impl Server {
    pub(super) fn start() -> Rc<Self> {
        Rc::new_cyclic(|server: &Weak<Self>| {
            let (machine, server) = (plan().machine(Role::Server), server.clone());
            let address = network::listen(machine, move |connection| {
                let server = server.upgrade().expect("a server");
                scheduler::spawn(machine, server.serve(Client { connection, protocol: 2 }));
            });
            let (keyspace, cached, subscribers) = Default::default();
            Self { machine, address, keyspace, is_full: false.into(), run_id: 0.into(), cached, subscribers }
        })
    }

    /// Forgets everything but the keys.
    pub(super) fn restart(&self) {
        self.run_id.set(self.run_id.get() + 1);
        drop((self.cached.take(), self.subscribers.take()));
    }

    /// Its wall clock.
    pub(super) fn micros(&self) -> i64 {
        self.machine.now().wall.as_micros().try_into().expect("a plausible time")
    }

    async fn serve(self: Rc<Self>, mut client: Client) {
        let (mut reader, mut buffer) = (client.connection.clone(), Vec::with_capacity(1024));
        while reader.read_buf(&mut buffer).await.is_ok_and(|len| len > 0) {
            while let Some((command, len)) = parse(&buffer) {
                buffer.drain(..len);
                self.answer(&mut client, &command);
                checks::servers_changed();
            }
        }
        self.unsubscribe(&client);
    }

    fn answer(&self, client: &mut Client, command: &[Bytes]) {
        let mut effects = Effects::default();
        let reply = (self.execute(client, command, &mut effects), client.clone());
        let mut output: Vec<_> = effects.messages.into_iter().map(|(to, message)| (message, to)).collect();
        // Newer servers send a script's messages after its reply, and older ones before.
        output.insert(if fastrand::bool() { 0 } else { output.len() }, reply);
        for (reply, to) in output {
            to.connection.send(&reply.encoded(to.protocol));
        }
    }

    fn unsubscribe(&self, client: &Client) {
        self.subscribers.borrow_mut().retain(|(_, other)| other.connection != client.connection);
    }

    fn execute(&self, client: &mut Client, command: &[Bytes], effects: &mut Effects) -> Reply {
        match command[0].as_slice() {
            b"HELLO" => {
                client.protocol = 3;
                Reply::Map(vec![Reply::text("proto"), Reply::Int(3)])
            }
            b"CLIENT" => Reply::ok(),
            b"PING" => Reply::Status("PONG".into()),
            b"INFO" => Reply::text(format!(
                "redis_version:7.0.15\r\nrun_id:{:?}-{}\r\nrole:master\r\nconnected_slaves:0\r\nmaxmemory:0\r\n",
                self.machine,
                self.run_id.get()
            )),
            b"CONFIG" => Reply::Map(Vec::new()),
            verb @ (b"SUBSCRIBE" | b"UNSUBSCRIBE") => {
                self.unsubscribe(client);
                let is_on = verb == b"SUBSCRIBE";
                self.subscribers.borrow_mut().extend(is_on.then(|| (command[1].clone(), client.clone())));
                let kind = Reply::text(verb.to_ascii_lowercase());
                Reply::Push(vec![kind, Reply::text(&command[1]), Reply::Int(is_on.into())])
            }
            b"EVAL" | b"EVALSHA" => self.eval(client, command, effects),
            _ => self.call(command, effects),
        }
    }

    fn eval(&self, client: &Client, command: &[Bytes], effects: &mut Effects) -> Reply {
        let digest = if command[0] == b"EVAL" {
            let digest = scripts::load(&command[1]);
            self.cached.borrow_mut().insert(digest.clone());
            digest
        } else {
            command[1].clone()
        };
        if !self.cached.borrow().contains(&digest) {
            return Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into());
        }
        let (keys, arguments) = command[3..].split_at(lossy(&command[2]).parse().expect("a number of keys"));
        let reply = scripts::run(&digest, keys, arguments, &mut |command| self.call(command, effects));
        trace!(
            "   {:?}: {} {} = {}",
            client.connection.client(),
            scripts::name(&digest),
            lossy(&command[3..].join(&b' ')),
            lossy(&reply.encoded(3)).replace("\r\n", " ")
        );
        reply
    }

    /// Runs a command that a script may call.
    fn call(&self, command: &[Bytes], effects: &mut Effects) -> Reply {
        let (verb, subscribers) = (command[0].as_slice(), self.subscribers.borrow());
        let of = |at: usize| subscribers.iter().filter(move |it| it.0 == command[at]).map(|it| &it.1);
        if self.is_full.get() && !effects.has_written && NEEDS_MEMORY.contains(&verb) {
            return Reply::Error("OOM command not allowed when used memory > 'maxmemory'.".into());
        }
        effects.has_written |= NEEDS_MEMORY.contains(&verb) || OTHER_WRITES.contains(&verb);
        match verb {
            b"PUBSUB" => Reply::Array(vec![Reply::text(&command[2]), Reply::count(of(2).count())]),
            b"PUBLISH" => {
                trace!("   publishes {}", lossy(&command[2]));
                let message =
                    Reply::Push([&b"message"[..], &command[1], &command[2]].map(Reply::text).into());
                effects.messages.extend(of(1).map(|client| (client.clone(), message.clone())));
                Reply::count(of(1).count())
            }
            _ => self.keyspace.borrow_mut().execute(command, self.micros()),
        }
    }
}
