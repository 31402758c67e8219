//! The commands that the scripts use. Any other panics, so that the stand-in cannot fall behind silently.

use std::collections::{BTreeMap, BTreeSet};

use super::reply::{Bytes, Reply, lossy};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Data {
    Text(Bytes),
    List(Vec<Bytes>),
    Hash(BTreeMap<Bytes, Bytes>),
    /// All scores are whole numbers.
    Sorted(BTreeMap<Bytes, i64>),
}

/// A value with its expiry in milliseconds.
pub(super) type Entry = (Data, Option<i64>);

#[derive(Clone, Debug, Default)]
pub(super) struct Keyspace {
    pub(super) entries: BTreeMap<Bytes, Entry>,
    /// The keys that were written or have expired since the last [`take_changed`](Self::take_changed).
    changed: BTreeSet<Bytes>,
    /// A key that expires just before its next `PTTL`.
    pub(super) expiring: Option<Bytes>,
}

/// Whether a full server refuses the command, unless the script has already written.
pub(super) fn needs_memory(verb: &[u8]) -> bool {
    matches!(verb, b"SET" | b"SETRANGE" | b"LPUSH" | b"RPUSH" | b"LSET" | b"HSET" | b"ZADD")
}

pub(super) fn is_write(verb: &[u8]) -> bool {
    needs_memory(verb) || matches!(verb, b"DEL" | b"PEXPIRE" | b"LPOP" | b"LREM" | b"HDEL" | b"ZREM")
}

/// The keys of a command that [`Keyspace::execute`] knows.
pub(super) fn keys_of(command: &[Bytes]) -> &[Bytes] {
    match command[0].as_slice() {
        b"TIME" | b"EXISTS" | b"DEL" | b"MGET" => &command[1..],
        _ => &command[1..2],
    }
}

fn int(bytes: &[u8]) -> i64 {
    lossy(bytes).parse().unwrap_or_else(|_| panic!("not an integer: {}", lossy(bytes)))
}

fn score(bytes: &[u8]) -> i64 {
    match bytes {
        b"+inf" => i64::MAX,
        b"-inf" => i64::MIN,
        _ => int(bytes),
    }
}

fn index(bytes: &[u8]) -> usize {
    int(bytes).try_into().expect("an index")
}

fn optional(bytes: Option<impl AsRef<[u8]>>) -> Reply {
    bytes.map_or(Reply::Nil, Reply::text)
}

fn range<'a, T>(items: &'a [T], from: &[u8], to: &[u8]) -> &'a [T] {
    let len = i64::try_from(items.len()).expect("a length");
    let [from, to] = [from, to].map(int).map(|at| if at < 0 { len + at } else { at });
    let [from, end] = [from, (to + 1).min(len)].map(|at| usize::try_from(at).unwrap_or(0));
    items.get(from..end).unwrap_or_default()
}

impl Keyspace {
    /// A key's value and expiry, unless that has passed.
    pub(super) fn get(&self, key: &[u8], micros: i64) -> Option<&Entry> {
        self.entries.get(key).filter(|(_, end)| end.is_none_or(|end| micros / 1000 <= end))
    }

    /// Writes or deletes a key, and returns what it had.
    pub(super) fn put(&mut self, key: &Bytes, entry: Option<Entry>) -> Option<Entry> {
        self.changed.insert(key.clone());
        match entry {
            Some(entry) => self.entries.insert(key.clone(), entry),
            None => self.entries.remove(key),
        }
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<Bytes> {
        std::mem::take(&mut self.changed)
    }

    /// Deletes the keys that have expired.
    pub(super) fn expire(&mut self, micros: i64) {
        self.entries.retain(|key, (_, end)| {
            let is_live = end.is_none_or(|end| micros / 1000 <= end);
            self.changed.extend((!is_live).then(|| key.clone()));
            is_live
        });
    }

    /// Runs a command, after [`expire`](Self::expire).
    pub(super) fn execute(&mut self, command: &[Bytes], micros: i64) -> Reply {
        let now = micros / 1000;
        if is_write(&command[0]) {
            self.changed.extend(keys_of(command).iter().cloned());
        }
        let (verb, words) = (command[0].as_slice(), &command[1..]);
        match verb {
            b"TIME" => Reply::Array(
                [micros / 1_000_000, micros % 1_000_000].map(|it| Reply::text(it.to_string())).into(),
            ),
            b"EXISTS" => Reply::count(words.iter().filter(|key| self.entries.contains_key(*key)).count()),
            b"DEL" => Reply::count(words.iter().filter(|key| self.entries.remove(*key).is_some()).count()),
            b"GET" => optional(self.text(&words[0])),
            b"MGET" => Reply::Array(words.iter().map(|key| optional(self.text(key))).collect()),
            b"SET" => self.set(words, now),
            b"PTTL" => {
                if let Some(key) = self.expiring.take_if(|key| *key == words[0]) {
                    self.put(&key, None);
                }
                Reply::Int(self.entries.get(&words[0]).map_or(-2, |it| it.1.map_or(-1, |end| end - now)))
            }
            b"PEXPIRE" if int(&words[1]) <= 0 => Reply::count(self.entries.remove(&words[0]).iter().count()),
            b"PEXPIRE" => Reply::count(
                self.entries.get_mut(&words[0]).map(|it| it.1 = Some(now + int(&words[1]))).iter().count(),
            ),
            b"TYPE" => Reply::Status(String::from(match self.entries.get(&words[0]) {
                None => "none",
                Some((Data::Text(_), _)) => "string",
                Some((Data::List(_), _)) => "list",
                Some((Data::Hash(_), _)) => "hash",
                Some((Data::Sorted(_), _)) => "zset",
            })),
            _ => self.edit(verb, &words[0], &words[1..]),
        }
    }

    fn text(&self, key: &[u8]) -> Option<Bytes> {
        self.entries
            .get(key)
            .map(|(data, _)| if let Data::Text(text) = data { text.clone() } else { panic!("not a string") })
    }

    fn set(&mut self, words: &[Bytes], now: i64) -> Reply {
        let find = |option: &[u8]| words[2..].iter().position(|word| word == option).map(|at| at + 2);
        let old = self.text(&words[0]);
        let is_set = find(if old.is_some() { b"NX" } else { b"XX" }).is_none();
        if is_set {
            let kept = find(b"KEEPTTL").and_then(|_| self.entries.get(&words[0])?.1);
            let ttl = find(b"PX").map(|at| int(&words[at + 1]));
            assert!(ttl.is_none_or(|ttl| ttl > 0), "invalid expire time");
            self.entries
                .insert(words[0].clone(), (Data::Text(words[1].clone()), ttl.map(|ttl| now + ttl).or(kept)));
        }
        match (find(b"GET"), is_set) {
            (Some(_), _) => optional(old),
            (None, true) => Reply::ok(),
            (None, false) => Reply::Nil,
        }
    }

    fn edit(&mut self, verb: &[u8], key: &Bytes, words: &[Bytes]) -> Reply {
        let empty = || match verb[0] {
            b'S' => Data::Text(Vec::new()),
            b'H' => Data::Hash(BTreeMap::new()),
            b'Z' => Data::Sorted(BTreeMap::new()),
            _ => Data::List(Vec::new()),
        };
        let (reply, is_empty) =
            match &mut self.entries.entry(key.clone()).or_insert_with(|| (empty(), None)).0 {
                Data::Text(text) => {
                    assert_eq!(verb, b"SETRANGE");
                    let (from, len) = (index(&words[0]), words[1].len());
                    text.resize(text.len().max(from + len), 0);
                    text[from..from + len].copy_from_slice(&words[1]);
                    (Reply::count(text.len()), false)
                }
                Data::List(items) => (list(items, verb, words), items.is_empty()),
                Data::Hash(fields) => (hash(fields, verb, words), fields.is_empty()),
                Data::Sorted(set) => (sorted(set, verb, words), set.is_empty()),
            };
        if is_empty {
            self.entries.remove(key);
        }
        reply
    }
}

fn list(items: &mut Vec<Bytes>, verb: &[u8], words: &[Bytes]) -> Reply {
    match verb {
        b"LLEN" => Reply::count(items.len()),
        b"LRANGE" => Reply::Array(range(items, &words[0], &words[1]).iter().map(Reply::text).collect()),
        b"LPOP" => optional((!items.is_empty()).then(|| items.remove(0))),
        b"LPUSH" | b"RPUSH" => {
            items.insert(if verb == b"LPUSH" { 0 } else { items.len() }, words[0].clone());
            Reply::count(items.len())
        }
        b"LSET" => {
            items[index(&words[0])].clone_from(&words[1]);
            Reply::ok()
        }
        b"LREM" => {
            let is_it = |item: &Bytes| *item == words[1];
            let at =
                if int(&words[0]) < 0 { items.iter().rposition(is_it) } else { items.iter().position(is_it) };
            Reply::count(at.map(|at| items.remove(at)).iter().count())
        }
        _ => panic!("unknown command {}", lossy(verb)),
    }
}

fn hash(fields: &mut BTreeMap<Bytes, Bytes>, verb: &[u8], words: &[Bytes]) -> Reply {
    match verb {
        b"HGET" => optional(fields.get(&words[0])),
        b"HSET" => Reply::Int(fields.insert(words[0].clone(), words[1].clone()).is_none().into()),
        b"HDEL" => Reply::Int(fields.remove(&words[0]).is_some().into()),
        b"HKEYS" => Reply::Array(fields.keys().map(Reply::text).collect()),
        _ => panic!("unknown command {}", lossy(verb)),
    }
}

fn sorted(set: &mut BTreeMap<Bytes, i64>, verb: &[u8], words: &[Bytes]) -> Reply {
    let mut order: Vec<(Bytes, i64)> = set.clone().into_iter().collect();
    order.sort_by_key(|(_, score)| *score);
    let find = |option: &[u8]| words.iter().position(|word| word == option);
    let listing = |items: &[(Bytes, i64)]| {
        let fields = 1 + usize::from(find(b"WITHSCORES").is_some());
        let pairs = items.iter().map(|it| [Reply::text(&it.0), Reply::text(it.1.to_string())]);
        Reply::Array(pairs.flat_map(|pair| pair.into_iter().take(fields)).collect())
    };
    match verb {
        b"ZCARD" => Reply::count(set.len()),
        b"ZSCORE" => optional(set.get(&words[0]).map(i64::to_string)),
        b"ZRANK" => order.iter().position(|it| it.0 == words[0]).map_or(Reply::Nil, Reply::count),
        b"ZREM" => Reply::count(words.iter().filter(|member| set.remove(*member).is_some()).count()),
        b"ZADD" => Reply::count(
            words.chunks(2).filter(|it| set.insert(it[1].clone(), score(&it[0])).is_none()).count(),
        ),
        b"ZRANGE" => listing(range(&order, &words[0], &words[1])),
        b"ZRANGEBYSCORE" => {
            let is_below = |it: i64| {
                words[1].strip_prefix(b"(").map_or_else(|| it <= score(&words[1]), |max| it < score(max))
            };
            order.retain(|it| it.1 >= score(&words[0]) && is_below(it.1));
            order.truncate(find(b"LIMIT").map_or(usize::MAX, |at| index(&words[at + 2])));
            listing(&order)
        }
        _ => panic!("unknown command {}", lossy(verb)),
    }
}
