//! A model of `sql/requests.sql`, `sql/shortcut.sql` and `sql/rules.sql`, without ShedLock, ballots and limits of queues.

use std::collections::BTreeSet;

use leasehold::store::ClaimId;
use serde_json::Value as Json;

use super::tables::{Claim, Contact, Holder, Lock, SECOND, Tables, Waiter};
use super::wire::Type::{Bytea, Int4, Int8, Text};
use super::wire::{Bytes, Column, Table, Value, blob, int4, int8};
use crate::report::short;
use crate::trace;

pub(super) const REPLY: &[Column] = &[
    ("item", Int4),
    ("outcome", Text),
    ("ahead", Int8),
    ("claim", Bytea),
    ("mode", Text),
    ("token", Int8),
    ("remaining", Int8),
    ("since", Int8),
    ("record", Bytea),
    ("channel", Text),
    ("message", Text),
];

/// One item of a renewal or a heartbeat.
pub(super) struct Item<'a> {
    pub(super) name: &'a [u8],
    pub(super) id: &'a [u8],
    pub(super) token: Option<i64>,
    /// The new lease, or how long the waiter counts as alive.
    pub(super) span: i64,
}

/// One call of a function that writes.
pub(super) struct Transaction<'a> {
    pub(super) tables: &'a mut Tables,
    pub(super) now: i64,
    /// The process id of its session, if that is direct.
    session: Option<u32>,
    open_sessions: &'a [u32],
    /// When the server started.
    started: i64,
    /// The lock that is open.
    name: Bytes,
    pub(super) rows: Vec<Vec<Value>>,
    /// Whether the commit waits for the disk and for a synchronous standby.
    pub(super) needs_flush: bool,
}

pub(super) fn claim_id(id: &[u8]) -> ClaimId {
    ClaimId::from_bytes(id.try_into().expect("a claim id"))
}

pub(super) fn number(field: &Json) -> i64 {
    field.as_i64().expect("a number")
}

pub(super) fn bytea(field: &Json) -> Bytes {
    let hex = field.as_str().and_then(|text| text.strip_prefix("\\x")).expect("a bytea");
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex")).collect()
}

pub(super) fn item_of(request: &Json) -> usize {
    usize::try_from(number(&request["item"])).expect("an item")
}

pub(super) fn claim_of(request: &Json) -> Claim {
    Claim {
        id: bytea(&request["claim"]),
        mode: request["mode"].as_str().expect("a mode").into(),
        ttl: number(&request["ttl"]),
        tokens: number(&request["tokens"]),
        record: bytea(&request["record"]),
    }
}

/// The requests in the order in which they are served.
pub(super) fn sorted(requests: &[u8]) -> Vec<Json> {
    let mut requests: Vec<Json> = serde_json::from_slice(requests).expect("JSON");
    requests.sort_by_cached_key(|request| (bytea(&request["name"]), number(&request["item"])));
    requests
}

/// The count and the limit of a claim for permits.
fn permits(mode: &str) -> Option<(u64, u64)> {
    let (count, limit) = mode.strip_prefix('p')?.split_once('-')?;
    count.parse().ok().zip(limit.parse().ok())
}

pub(super) fn can_join(mode: &str, lock: &Lock) -> bool {
    let modes = || lock.holders.values().map(|holder| holder.claim.mode.as_str());
    let Some(held) = modes().next() else { return true };
    match permits(mode).filter(|_| permits(held).is_some()) {
        Some((count, limit)) => modes().filter_map(permits).map(|it| it.0).sum::<u64>() + count <= limit,
        None => (mode, held) == ("s", "s"),
    }
}

impl<'a> Transaction<'a> {
    pub(super) fn new(
        tables: &'a mut Tables,
        now: i64,
        session: Option<u32>,
        open_sessions: &'a [u32],
        started: i64,
    ) -> Self {
        Self {
            tables,
            now,
            session,
            open_sessions,
            started,
            name: Bytes::default(),
            rows: Vec::new(),
            needs_flush: false,
        }
    }

    pub(super) fn submit(&mut self, requests: &[u8]) -> Table {
        for request in &sorted(requests) {
            self.serve(request);
        }
        Table { columns: REPLY, rows: std::mem::take(&mut self.rows) }
    }

    /// It must have the effects of `submit`, which it has only if the arrays repeat plain requests, in order.
    pub(super) fn shortcut(&mut self, [texts, names, ids, ttls, records]: &[Vec<Option<&[u8]>>; 5]) -> Table {
        let parse = |text: &&[u8]| serde_json::from_slice::<Json>(text).expect("JSON");
        let requests: Vec<_> = texts.iter().flatten().map(parse).collect();
        assert!(requests.is_sorted_by_key(|request| bytea(&request["name"])), "rows are locked out of order");
        for (at, request) in requests.iter().enumerate() {
            if at < names.len() {
                let is_claim =
                    request["verb"] == "acquire" && request["mode"] == "x" && request["tokens"] == 1;
                let is_release = request["verb"] == "release" && request["is_suspect"] == false;
                assert!((is_claim || is_release) && request["is_waiting"] == false, "not plain: {request}");
                let fields = ["name", "claim", "record"].map(|field| Some(blob(bytea(&request[field]))));
                assert_eq!([names[at], ids[at], records[at]].map(|value| value.map(blob)), fields);
                assert_eq!(ttls[at].map(blob), is_claim.then(|| int8(number(&request["ttl"]))));
                assert_eq!(request["item"], at);
            }
            self.serve(request);
        }
        Table { columns: REPLY, rows: std::mem::take(&mut self.rows) }
    }

    pub(super) fn serve(&mut self, request: &Json) {
        assert!(request["ballot"].is_null() && request["queue_limit"].is_null(), "not modelled");
        let item = item_of(request);
        let claim = claim_of(request);
        let verb = request["verb"].as_str().expect("a verb");
        trace!("   {verb} {}, suspect: {}", short(claim_id(&claim.id)), request["is_suspect"]);
        self.open(&bytea(&request["name"]));
        let key = (self.name.clone(), claim.id.clone());
        if request["is_suspect"] == true {
            self.needs_flush = true;
            self.tables.tombstones.insert(key.clone(), self.now + 3600 * SECOND);
        }
        match verb {
            "release" => self.release(item, &claim.id, request["is_waiting"] == true),
            "withdraw" if !self.lock().holders.contains_key(&claim.id) => self.release(item, &claim.id, true),
            _ if self.tables.tombstones.contains_key(&key) => self.answer(item, "withdrawn", None, None),
            "revoke" => {
                self.revoke(item, claim, &bytea(&request["victim"]), request["victim_token"].as_i64());
            }
            "acquire" | "withdraw" => {
                let contact = request["channel"].as_str().map(|channel| Contact {
                    alive_until: self.now + number(&request["alive_for"]),
                    channel: channel.as_bytes().into(),
                    attempt: number(&request["attempt"]),
                    session: self.session,
                });
                self.acquire(item, claim, contact);
            }
            _ => panic!("the stand-in does not know the verb {verb}"),
        }
    }

    pub(super) fn renew(&mut self, items: &[Item<'_>]) -> Table {
        self.needs_flush = true;
        let renewed = items.iter().enumerate().filter_map(|(at, item)| {
            trace!("   renew {}", short(claim_id(item.id)));
            let holder = self.tables.locks.get_mut(item.name)?.holders.get_mut(item.id)?;
            (holder.expires > self.now && item.token.is_none_or(|token| token == holder.token)).then(|| {
                holder.expires = holder.expires.max(self.now + item.span);
                vec![Some(int4(at)), Some(int8(holder.expires - self.now))]
            })
        });
        Table { columns: &[("item", Int4), ("remaining", Int8)], rows: renewed.collect() }
    }

    pub(super) fn heartbeat(&mut self, items: &[Item<'_>], channel: &[u8], attempt: i64) -> Table {
        for name in items.iter().map(|item| item.name).collect::<BTreeSet<_>>() {
            let own = || items.iter().enumerate().filter(|(_, item)| item.name == name);
            self.open(name);
            for (_, item) in own() {
                trace!("   heartbeat {}", short(claim_id(item.id)));
                let contact = Contact {
                    alive_until: self.now + item.span,
                    channel: channel.into(),
                    attempt,
                    session: self.session,
                };
                self.refresh(item.id, contact);
            }
            self.admit(None, None);
            for (at, item) in own() {
                self.answer_if_held(at, item.id);
            }
            let mut blocker = self.lock().first_to_expire().cloned();
            for (at, item) in own() {
                if let Some(ahead) = self.lock().position(item.id) {
                    self.answer(at, "queued", blocker.take(), Some(ahead));
                }
            }
        }
        Table { columns: REPLY, rows: std::mem::take(&mut self.rows) }
    }

    pub(super) fn open(&mut self, name: &[u8]) {
        let now = self.now;
        self.name = name.into();
        self.lock().holders.retain(|_, holder| holder.expires > now);
    }

    pub(super) fn lock(&mut self) -> &mut Lock {
        self.tables.locks.entry(self.name.clone()).or_default()
    }

    pub(super) fn answer(
        &mut self,
        item: usize,
        outcome: &str,
        holder: Option<Holder>,
        ahead: Option<usize>,
    ) {
        trace!("      {outcome}");
        let mut row = vec![Some(int4(item)), Some(blob(outcome)), ahead.map(int8)];
        if let Some(Holder { claim, token, since, expires }) = holder {
            let remaining = int8(expires - self.now);
            row.extend([blob(claim.id), blob(claim.mode), int8(token), remaining, int8(since)].map(Some));
            row.push((outcome != "granted").then(|| blob(claim.record)));
        }
        row.resize(REPLY.len(), None);
        self.rows.push(row);
    }

    /// Reports the claim's grant. Returns whether it has one.
    fn answer_if_held(&mut self, item: usize, id: &[u8]) -> bool {
        let Some(holder) = self.lock().holders.get(id).cloned() else { return false };
        self.needs_flush = true;
        self.answer(item, "granted", Some(holder), None);
        true
    }

    fn not_held(&mut self) -> &'static str {
        if self.lock().holders.is_empty() { "not held" } else { "held by other" }
    }

    /// Returns the token.
    fn grant(&mut self, claim: Claim) -> i64 {
        self.needs_flush = true;
        let (now, floor, lock) = (self.now, self.tables.token_floor, self.lock());
        let token = now.max(lock.last_token.unwrap_or(floor) + 1);
        lock.last_token = Some(token + claim.tokens - 1);
        lock.holders.insert(claim.id.clone(), Holder { token, since: now, expires: now + claim.ttl, claim });
        token
    }

    fn hand_off(&mut self, Waiter { claim, contact, .. }: Waiter) {
        let (id, ttl) = (claim_id(&claim.id), claim.ttl.min(30 * SECOND));
        trace!("      hands off to {}", short(id));
        let token = self.grant(Claim { ttl, ..claim });
        let mut row = vec![None; REPLY.len() - 2];
        row.extend(
            [blob(contact.channel), blob(format!("{id} {token} {ttl} {}", contact.attempt))].map(Some),
        );
        self.rows.push(row);
    }

    fn admit(&mut self, mut caller: Option<&Claim>, channel: Option<&Bytes>) {
        let mut skipped = 0;
        while let Some(waiter) = self.lock().waiters.get(skipped).cloned() {
            let own = caller.filter(|caller| caller.id == waiter.claim.id);
            let is_closed = waiter.contact.session.is_some_and(|pid| !self.open_sessions.contains(&pid));
            let is_from_before_the_start = waiter.last_heard() < self.started && self.started <= self.now;
            if is_closed
                && !is_from_before_the_start
                && waiter.is_alive(self.now)
                && own.is_none()
                && channel != Some(&waiter.contact.channel)
            {
                skipped += 1;
                continue;
            }
            let (is_waiting, lock) = (waiter.is_alive(self.now) || own.is_some(), self.lock());
            let is_exclusive = lock.holders.values().any(|holder| holder.claim.mode == "x");
            if is_exclusive || is_waiting && !can_join(&waiter.claim.mode, lock) {
                return;
            }
            lock.waiters.remove(skipped);
            if let Some(own) = own {
                self.grant(Claim { mode: waiter.claim.mode, ..own.clone() });
                caller = None;
            } else if is_waiting {
                self.hand_off(waiter);
            }
        }
        if let Some(caller) = caller.filter(|caller| can_join(&caller.mode, self.lock())) {
            self.grant(caller.clone());
        }
    }

    /// Returns the number of waiters ahead, if the claim is queued.
    fn refresh(&mut self, id: &[u8], contact: Contact) -> Option<usize> {
        let ahead = self.lock().position(id)?;
        self.lock().waiters[ahead].contact = contact;
        Some(ahead)
    }

    fn acquire(&mut self, item: usize, claim: Claim, contact: Option<Contact>) {
        if !self.lock().holders.contains_key(&claim.id) {
            self.admit(Some(&claim), contact.as_ref().map(|it| &it.channel));
        }
        if self.answer_if_held(item, &claim.id) {
            return;
        }
        let blocker = self.lock().first_to_expire().cloned();
        let Some(contact) = contact else { return self.answer(item, "busy", blocker, None) };
        let ahead = self.refresh(&claim.id, contact.clone()).unwrap_or_else(|| {
            let (now, waiters) = (self.now, &mut self.lock().waiters);
            waiters.retain(|waiter| (waiter.contact.alive_until - now).abs() <= 60 * SECOND);
            let place = waiters.last().map_or(now, |last| now.max(last.place + 1));
            waiters.push(Waiter { claim, place, since: now, contact });
            waiters.len() - 1
        });
        self.answer(item, "queued", blocker, Some(ahead));
    }

    fn release(&mut self, item: usize, id: &[u8], is_waiting: bool) {
        let holder = self.lock().holders.remove(id);
        let outcome = if holder.is_some() { "released" } else { self.not_held() };
        self.needs_flush |= holder.is_some_and(|holder| holder.expires - self.now > 60 * SECOND);
        self.lock().waiters.retain(|waiter| !is_waiting || *waiter.claim.id != *id);
        self.admit(None, None);
        self.answer(item, outcome, None, None);
    }

    fn revoke(&mut self, item: usize, by: Claim, victim: &[u8], token: Option<i64>) {
        self.needs_flush = true;
        let (id, lock) = (by.id.clone(), self.lock());
        let found = lock.holders.get(victim).filter(|holder| token.is_none_or(|token| token == holder.token));
        if let Some(holder) = found.filter(|_| !lock.holders.contains_key(&id)).cloned() {
            lock.holders.remove(victim);
            lock.waiters.retain(|waiter| waiter.claim.id != id);
            self.grant(Claim { mode: holder.claim.mode, ..by });
        }
        if !self.answer_if_held(item, &id) {
            let outcome = self.not_held();
            self.answer(item, outcome, None, None);
        }
    }
}
