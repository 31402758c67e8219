//! A name server whose changes apply at once, and which can hang or fail for single names.

use std::collections::HashMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The domain of all names. Resolvers search it first.
pub const DOMAIN: &str = "default.svc.cluster.local";

const HEADER: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;

/// How the name server treats a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Answer {
    /// It gives the addresses, or says that the name does not exist.
    #[default]
    Records,
    /// It does not reply, so the lookup hangs.
    Silence,
    /// It reports a temporary failure.
    Failure,
}

#[derive(Debug, Default)]
struct Zone {
    records: HashMap<String, Vec<Ipv4Addr>>,
    answers: HashMap<String, Answer>,
    otherwise: Answer,
}

/// The name server. Its methods take names without the [`DOMAIN`].
#[derive(Clone, Debug)]
pub struct Dns(Arc<Mutex<Zone>>);

impl Dns {
    pub(super) fn start(ip: Ipv4Addr) -> Self {
        let socket = UdpSocket::bind((ip, 53)).expect("the port of DNS is free");
        let dns = Self(Arc::default());
        let server = dns.clone();
        std::thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut query) {
                if let Some(reply) = server.zone().reply(&query[..length]) {
                    let _ = socket.send_to(&reply, client);
                }
            }
        });
        dns
    }

    fn zone(&self) -> MutexGuard<'_, Zone> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the addresses of a name. Without any, the name does not exist.
    pub fn set(&self, name: &str, addresses: &[Ipv4Addr]) {
        self.zone().records.insert(format!("{name}.{DOMAIN}."), addresses.into());
    }

    /// Sets how queries for one name are treated, in every domain that the resolver tries.
    pub fn answer(&self, name: &str, answer: Answer) {
        self.zone().answers.insert(format!("{name}."), answer);
    }

    /// Sets how all queries are treated.
    pub fn answer_all(&self, answer: Answer) {
        let mut zone = self.zone();
        zone.answers.clear();
        zone.otherwise = answer;
    }
}

impl Zone {
    /// RFC 1035, section 4.1, has the format.
    fn reply(&self, query: &[u8]) -> Option<Vec<u8>> {
        let (mut name, mut at) = (String::new(), HEADER);
        while let length @ 1.. = usize::from(*query.get(at)?) {
            name += &String::from_utf8_lossy(query.get(at + 1..=at + length)?).to_lowercase();
            name.push('.');
            at += 1 + length;
        }
        let question = query.get(HEADER..at + 5)?;
        let records = self.records.get(&name).map_or(&[][..], Vec::as_slice);
        let answer = self.answers.iter().find(|(start, _)| name.starts_with(*start));
        let (code, records) = match answer.map_or(self.otherwise, |(_, answer)| *answer) {
            Answer::Silence => return None,
            Answer::Failure => (SERVFAIL, &[][..]),
            Answer::Records if records.is_empty() => (NXDOMAIN, records),
            Answer::Records if query[at + 1..at + 3] == TYPE_A => (0, records),
            Answer::Records => (0, &[][..]),
        };
        // An authoritative reply to one question, with recursion available.
        let header = [0x85, 0x80 | code, 0, 1, 0, u8::try_from(records.len()).ok()?, 0, 0, 0, 0];
        let mut reply = [&query[..2], &header, question].concat();
        for ip in records {
            // The question's name, type A, class IN, a TTL of zero, and four bytes.
            reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
            reply.extend(ip.octets());
        }
        Some(reply)
    }
}
