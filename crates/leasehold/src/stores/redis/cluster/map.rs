//! The slot map of a cluster, and redirect replies.

use redis::Value;

use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::config::address::Endpoint;
use crate::stores::redis::format::keys::SLOTS;
use crate::stores::redis::format::reply;
use crate::types::{Error, ErrorKind};

impl Endpoint {
    /// Parses an address reported by the node `asked`, which omits its own host if it does not know it.
    fn parse(text: &str, asked: &Self) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Some(Self { host: Self::host(Some(host), asked), port: port.parse().ok()? })
    }

    fn host(reported: Option<&str>, asked: &Self) -> String {
        reported.filter(|host| !host.is_empty() && *host != "?").unwrap_or(&asked.host).to_owned()
    }
}

const UNASSIGNED: u16 = u16::MAX;

/// Maps each slot to its master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SlotMap {
    /// For each slot, an index into `masters`.
    owners: Box<[u16]>,
    masters: Vec<Endpoint>,
    pub(super) replicas: Vec<Endpoint>,
}

impl Default for SlotMap {
    fn default() -> Self {
        let owners = vec![UNASSIGNED; usize::from(SLOTS)].into();
        Self { owners, masters: Vec::new(), replicas: Vec::new() }
    }
}

impl SlotMap {
    /// Parses the `CLUSTER SLOTS` reply of the node `asked`.
    pub(super) fn parse(reply: &Value, asked: &Endpoint) -> Option<Self> {
        let Value::Array(ranges) = reply else { return None };
        let mut map = Self::default();
        for range in ranges {
            let Value::Array(parts) = range else { return None };
            let [Value::Int(first), Value::Int(last), nodes @ ..] = parts.as_slice() else { return None };
            let (first, last) = (usize::try_from(*first).ok()?, usize::try_from(*last).ok()?);
            let mut nodes = nodes.iter().map(|node| parse_node(node, asked));
            let owner = map.number(nodes.next()??)?;
            map.owners.get_mut(first..=last).filter(|slots| !slots.is_empty())?.fill(owner);
            map.replicas.extend(nodes.flatten());
        }
        map.replicas.sort_unstable();
        map.replicas.dedup();
        Some(map)
    }

    fn number(&mut self, endpoint: Endpoint) -> Option<u16> {
        let known = self.masters.iter().position(|master| *master == endpoint);
        let number = known.unwrap_or_else(|| {
            self.masters.push(endpoint);
            self.masters.len() - 1
        });
        u16::try_from(number).ok().filter(|number| *number != UNASSIGNED)
    }

    /// The master of a slot.
    pub(super) fn owner(&self, slot: u16) -> Option<&Endpoint> {
        self.masters.get(usize::from(*self.owners.get(usize::from(slot))?))
    }

    /// The number of the slot's master in this map.
    pub(super) fn shard(&self, slot: u16) -> Option<u16> {
        self.owners.get(usize::from(slot)).copied()
    }

    /// Records a `MOVED` redirect.
    pub(super) fn assign(&mut self, slot: u16, endpoint: Endpoint) {
        if let Some(number) = self.number(endpoint)
            && let Some(owner) = self.owners.get_mut(usize::from(slot))
        {
            *owner = number;
        }
    }

    /// The masters that own slots, each with its first slot, in slot order.
    pub(super) fn masters(&self) -> Vec<(Endpoint, u16)> {
        let mut unseen: Vec<_> = self.masters.iter().map(Some).collect();
        let mut found = Vec::new();
        for (slot, owner) in (0_u16..).zip(&self.owners) {
            if let Some(master) = unseen.get_mut(usize::from(*owner)).and_then(Option::take) {
                found.push((master.clone(), slot));
            }
        }
        found
    }

    /// The first slot of a master.
    pub(super) fn first_slot(&self, endpoint: &Endpoint) -> Option<u16> {
        let number = u16::try_from(self.masters.iter().position(|master| master == endpoint)?).ok()?;
        u16::try_from(self.owners.iter().position(|owner| *owner == number)?).ok()
    }

    /// Picks the slot for a master's push channel: `current` while the master owns it, otherwise its last
    /// slot, because resharding tools move the lowest slots first.
    pub(super) fn channel_slot(&self, endpoint: &Endpoint, current: Option<u16>) -> Option<u16> {
        current.filter(|slot| self.owner(*slot) == Some(endpoint)).or_else(|| {
            let number = u16::try_from(self.masters.iter().position(|master| master == endpoint)?).ok()?;
            u16::try_from(self.owners.iter().rposition(|owner| *owner == number)?).ok()
        })
    }

    /// How many slots have a master.
    pub(super) fn covered(&self) -> usize {
        self.owners.iter().filter(|owner| **owner != UNASSIGNED).count()
    }

    /// Whether every slot has the same master in both maps.
    pub(super) fn has_same_owners(&self, other: &Self) -> bool {
        (0..SLOTS).all(|slot| self.owner(slot) == other.owner(slot))
    }
}

fn parse_node(node: &Value, asked: &Endpoint) -> Option<Endpoint> {
    let Value::Array(parts) = node else { return None };
    let [host, Value::Int(port), ..] = parts.as_slice() else { return None };
    let host = Endpoint::host(reply::text(host).as_deref(), asked);
    Some(Endpoint { host, port: u16::try_from(*port).ok()? })
}

/// A routing error. In every case the request was not executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Redirect {
    /// The slot has moved permanently.
    Moved(u16, Endpoint),
    /// The slot is migrating, and these keys are already on the target node.
    Ask(Endpoint),
    /// The slot is migrating, and the keys are split between two nodes.
    TryAgain,
    /// The cluster is down, or the node is not a master.
    Down,
}

impl Redirect {
    /// Extracts the redirect, if any, from an error of the node `asked`.
    pub(super) fn of(error: &Error, asked: &Endpoint) -> Option<Self> {
        let Rejection { code, detail } = error.cause()?.downcast_ref::<Rejection>()?;
        match code.as_str() {
            "MOVED" => {
                let (slot, to) = detail.split_once(' ')?;
                Some(Self::Moved(
                    slot.parse().ok().filter(|slot| *slot < SLOTS)?,
                    Endpoint::parse(to, asked)?,
                ))
            }
            "ASK" => Endpoint::parse(detail.split_once(' ')?.1, asked).map(Self::Ask),
            "TRYAGAIN" => Some(Self::TryAgain),
            "CLUSTERDOWN" | "READONLY" | "MASTERDOWN" => Some(Self::Down),
            // The same two cases inside a script, before it has written anything significant.
            _ if detail.contains("to access a non local key") => Some(Self::TryAgain),
            _ if detail.contains("during rehashing of the slot") => Some(Self::TryAgain),
            _ if detail.contains("while the cluster is down") => Some(Self::Down),
            _ => None,
        }
    }
}

/// The error for a request that ran out of redirects without being executed.
pub(super) fn not_routed(error: Error) -> Error {
    if error.kind() == ErrorKind::Unavailable {
        return error;
    }
    Error::unavailable("the cluster is moving the lock's slot, or has just lost a master")
        .caused_by(error)
        .advise("this is temporary; try again in a moment")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::redis::format::arbitrary::{bulk, mutated_reply};
    use crate::types::arbitrary::{check, mutated_text};

    fn endpoint(port: u16) -> Endpoint {
        Endpoint { host: "here".into(), port }
    }

    fn node(host: Value, port: i64) -> Value {
        Value::Array(vec![host, Value::Int(port), Value::BulkString(b"id".to_vec()), Value::Array(vec![])])
    }

    fn range(first: i64, last: i64, nodes: Vec<Value>) -> Value {
        Value::Array([vec![Value::Int(first), Value::Int(last)], nodes].concat())
    }

    #[test]
    fn slot_map_is_parsed_completely_or_rejected() {
        let text = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let reply = Value::Array(vec![
            range(0, 99, vec![node(text("10.0.0.1"), 7000), node(text("10.0.0.2"), 7001)]),
            range(100, 16383, vec![node(Value::Nil, 7002)]),
        ]);
        let mut map = SlotMap::parse(&reply, &endpoint(1)).unwrap();
        assert_eq!(map.owner(99).unwrap().to_string(), "10.0.0.1:7000");
        assert_eq!(map.owner(100), Some(&endpoint(7002)), "a node that does not know its host");
        assert_eq!((map.covered(), map.replicas.len(), map.masters().len()), (16384, 1, 2));
        let before = map.clone();
        map.assign(100, endpoint(9));
        assert_eq!((map.owner(100), map.owner(101)), (Some(&endpoint(9)), Some(&endpoint(7002))));
        assert!(before.has_same_owners(&before) && !map.has_same_owners(&before));
        assert!(map.masters().contains(&(endpoint(7002), 101)));
        let channel_slot = |port, current| map.channel_slot(&endpoint(port), current);
        assert_eq!(
            (channel_slot(7002, None), channel_slot(7002, Some(101)), channel_slot(7002, Some(100))),
            (Some(16383), Some(101), Some(16383))
        );
        assert_eq!(
            (channel_slot(9, None), channel_slot(8, Some(100)), channel_slot(8, None)),
            (Some(100), None, None)
        );
        for bad in [
            Value::Nil,
            Value::Array(vec![Value::Int(1)]),
            Value::Array(vec![range(0, 16384, vec![node(text("h"), 1)])]),
            Value::Array(vec![range(5, 1, vec![node(text("h"), 70000)])]),
            Value::Array(vec![range(5, 4, vec![node(text("h"), 1)])]),
            Value::Array(vec![range(0, 1, vec![])]),
        ] {
            assert_eq!(SlotMap::parse(&bad, &endpoint(1)), None, "{bad:?}");
        }
    }

    #[test]
    fn redirects_are_parsed() {
        let of = |code: &str, detail: &str| {
            let rejection = Rejection { code: code.into(), detail: detail.into() };
            Redirect::of(&rejection.into_error(None), &endpoint(1))
        };
        let at = |host: &str| Endpoint { host: host.into(), port: 7001 };
        assert_eq!(of("MOVED", "3999 10.0.0.1:7001"), Some(Redirect::Moved(3999, at("10.0.0.1"))));
        assert_eq!(of("MOVED", "3999 :7001"), Some(Redirect::Moved(3999, at("here"))));
        assert_eq!(of("ASK", "3999 ::1:7001"), Some(Redirect::Ask(at("::1"))));
        assert_eq!(of("TRYAGAIN", "Multiple keys"), Some(Redirect::TryAgain));
        assert_eq!(
            of("ERR", "Script attempted to access a non local key in a cluster node"),
            Some(Redirect::TryAgain)
        );
        for code in ["CLUSTERDOWN", "READONLY"] {
            assert_eq!(of(code, "x"), Some(Redirect::Down));
        }
        for (code, detail) in [("MOVED", "x"), ("MOVED", "1 h"), ("ERR", "x"), ("NOPERM", "x"), ("OOM", "x")]
        {
            assert_eq!(of(code, detail), None, "{code} {detail}");
        }
    }

    #[test]
    fn slot_map_round_trips_and_every_covered_slot_has_a_master() {
        check(200, |random| {
            let cut = random.u16(1..SLOTS);
            let shards = [(0, cut - 1, random.u16(1..)), (cut, SLOTS - 1, random.u16(1..))];
            let ranges = shards.map(|(first, last, port)| {
                range(first.into(), last.into(), vec![node(bulk("here"), port.into()), node(Value::Nil, 1)])
            });
            let reply = Value::Array(ranges.into());
            let map = SlotMap::parse(&reply, &endpoint(2)).unwrap();
            for (first, last, port) in shards {
                assert_eq!([map.owner(first), map.owner(last)], [Some(&endpoint(port)); 2]);
            }
            assert_eq!(map.replicas, [endpoint(1)]);
            let reply = mutated_reply(random, reply);
            if let Some(map) = SlotMap::parse(&reply, &endpoint(2)) {
                let is_known = |owner: &u16| *owner == UNASSIGNED || usize::from(*owner) < map.masters.len();
                assert!(map.owners.iter().all(is_known), "{reply:?}");
                assert!(map.masters.iter().all(|master| !master.host.is_empty()), "{reply:?}");
            }
        });
    }

    #[test]
    fn redirect_round_trips_and_names_an_existing_slot() {
        let of = |code: &str, detail: &str| {
            let rejection = Rejection { code: code.into(), detail: detail.into() };
            Redirect::of(&rejection.into_error(None), &endpoint(1))
        };
        check(3_000, |random| {
            let host = random.choice(["10.0.0.1", "db.example", "::1"]).unwrap();
            let (slot, to) = (random.u16(..SLOTS), Endpoint { host: host.into(), port: random.u16(1..) });
            let detail = format!("{slot} {to}");
            assert_eq!(of("ASK", &detail), Some(Redirect::Ask(to.clone())));
            assert_eq!(of("MOVED", &detail), Some(Redirect::Moved(slot, to)));
            let detail = mutated_text(random, &detail);
            if let Some(Redirect::Moved(slot, to)) = of("MOVED", &detail) {
                assert!(slot < SLOTS && !to.host.is_empty(), "{detail:?}");
            }
        });
    }
}
