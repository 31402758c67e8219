//! A model of `sql/grace.sql` and `sql/reclaim.sql`, whose decisions are those of the library's pure rules.

use std::time::Duration;

use leasehold::Mode;
use leasehold::stores::grace::{Period, Verdict, reclaim};
use serde_json::Value as Json;

use super::rules::{REPLY, Transaction, bytea, can_join, claim_id, claim_of, item_of, number, sorted};
use super::tables::{Claim, Holder, SECOND};
use super::wire::{Table, blob, int8};
use crate::report::short;
use crate::trace;

pub(super) const SUBMIT_WITH_GRACE: &str = "submit_with_grace($1::json, $2::regclass, ";
pub(super) const GRACE_LEFT: &str = "grace_left(";
const CONDITION: &str = " WHERE (SELECT \"leasehold\".grace_left(";
const TIMELINE_CONDITION: &str = " WHERE (SELECT CASE WHEN pg_is_in_recovery() THEN true \
    ELSE starts_with(pg_walfile_name(pg_current_wal_lsn()), '";

/// The kind of grace period in which a reclaim arrives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rules {
    Option,
    Default { first_floor: i64 },
}

/// A statement, taken apart into its function and what it says about the grace.
pub(super) struct Call<'a> {
    pub(super) function: &'a str,
    pub(super) length: Option<Duration>,
    pub(super) is_skipped_in_grace: bool,
    /// It is skipped on any other timeline, and without the record that has this id.
    pub(super) server: Option<(u32, i64)>,
}

impl<'a> Call<'a> {
    pub(super) fn parse(call: &'a str) -> Self {
        let own =
            [SUBMIT_WITH_GRACE, GRACE_LEFT].into_iter().find_map(|it| Some((it, call.strip_prefix(it)?)));
        let Some((function, rest)) = own.or_else(|| call.split_once(CONDITION)) else {
            let (function, rest) = call.split_once(TIMELINE_CONDITION).unwrap_or((call, ""));
            let server = rest.strip_suffix("') END)").map(|rest| {
                let (_, id) = rest.rsplit_once('\'').expect("a record");
                (u32::from_str_radix(&rest[..8], 16).expect("a timeline"), id.parse().expect("an id"))
            });
            return Self { function, length: None, is_skipped_in_grace: false, server };
        };
        let (length, test) = rest.split_once(')').expect("the end of the arguments");
        assert!(["", ") = 0", ") IS NOT NULL"].contains(&test), "the stand-in does not know {call}");
        let length = Some(Duration::from_micros(length.parse().expect("a length")));
        Self { function, length, is_skipped_in_grace: test == ") = 0", server: None }
    }
}

/// The numbers of permits do not matter to a reclaim.
fn kind_of(claim: &Claim) -> Mode {
    match claim.mode.as_str() {
        "x" => Mode::Exclusive,
        "s" => Mode::Shared,
        _ => Mode::Permit { count: 1, of: 1 },
    }
}

fn is_note(request: &Json) -> bool {
    bytea(&request["name"]).starts_with(b"leasehold:note:")
}

impl Transaction<'_> {
    pub(super) fn grace_left(&mut self, timeline: u32, started: i64, length: Duration) -> u128 {
        let (stored, now) = (self.tables.grace, Duration::from_micros(self.now.unsigned_abs()));
        let period = Period::at(stored, (timeline, started), length, now);
        self.needs_flush |= stored != Some(period) && period.ends.is_some();
        self.tables.grace.insert(period).left(now).as_micros()
    }

    pub(super) fn submit_with_grace(&mut self, requests: &[u8], left: u128) -> Table {
        self.needs_flush |= left > 0;
        let (mut requests, mut victims) = (sorted(requests), Vec::new());
        requests.retain(|request| {
            let Some(outcome) = self.intercept(request, left > 0) else { return true };
            trace!("   {} {}", request["verb"], short(claim_id(&bytea(&request["claim"]))));
            self.answer(item_of(request), outcome, None, None);
            *self.last_answer("remaining") = Some(int8(left));
            false
        });
        for request in &requests {
            self.serve(request);
            let is_granted = *self.last_answer("outcome") == Some(blob("granted"));
            if request["verb"] == "revoke" && is_granted && !is_note(request) {
                victims
                    .push(((bytea(&request["name"]), bytea(&request["victim"])), self.now + 3600 * SECOND));
            }
        }
        self.tables.tombstones.extend(victims);
        Table { columns: REPLY, rows: std::mem::take(&mut self.rows) }
    }

    fn last_answer(&mut self, column: &str) -> &mut Option<Vec<u8>> {
        let at = REPLY.iter().position(|(name, _)| *name == column).expect("a column");
        &mut self.rows.last_mut().expect("an answer")[at]
    }

    /// The outcome of a request that is not passed to `submit`.
    fn intercept(&mut self, request: &Json, is_in_grace: bool) -> Option<&'static str> {
        match (request["verb"].as_str(), is_in_grace && !is_note(request)) {
            (Some("reclaim"), applies) => {
                Some(if applies && self.reclaim(request, Rules::Option) { "reclaimed" } else { "not held" })
            }
            (Some("release"), true) => {
                self.open(&bytea(&request["name"]));
                self.lock().waiters.clear();
                None
            }
            (_, applies) => applies.then_some("in grace"),
        }
    }

    pub(super) fn reclaim(&mut self, request: &Json, rules: Rules) -> bool {
        let (name, claim, token) =
            (bytea(&request["name"]), claim_of(request), number(&request["victim_token"]));
        self.open(&name);
        let has_tombstone = self.tables.tombstones.contains_key(&(name, claim.id.clone()));
        let floor = self.tables.token_floor;
        let (own_token, now, lock) = (token + claim.tokens - 1, self.now, self.lock());
        if let Rules::Default { first_floor } = rules
            && lock.last_token.unwrap_or(floor.min(first_floor)) > own_token
        {
            let mut others = lock.clone();
            others.holders.remove(&claim.id);
            if lock.holders.is_empty() || !can_join(&claim.mode, &others) {
                return false;
            }
        }
        let held = lock.holders.values().next().map(|holder| kind_of(&holder.claim));
        let last_token = lock.last_token.unwrap_or(0);
        match reclaim(kind_of(&claim), own_token.unsigned_abs(), last_token.unsigned_abs(), held) {
            Verdict::Refuse => return false,
            _ if claim.ttl == 0 => {
                return !has_tombstone || rules == Rules::Option || request["is_suspect"] == true;
            }
            _ if has_tombstone => return false,
            Verdict::Replace => lock.holders.retain(|id, _| *id == claim.id),
            Verdict::Join => {}
        }
        lock.waiters.retain(|waiter| waiter.claim.id != claim.id);
        lock.last_token = Some(last_token.max(own_token));
        let new = Holder { claim: claim.clone(), token, since: token.min(now), expires: now };
        let holder = lock.holders.entry(claim.id).or_insert(new);
        (holder.claim.mode, holder.token) = (claim.mode, token);
        holder.expires = holder.expires.max(now + claim.ttl);
        true
    }
}
