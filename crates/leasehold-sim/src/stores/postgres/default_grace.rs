//! A model of `sql/default_grace.sql` and `sql/default_reclaim.sql`, for a role that has all privileges.

use super::grace::Rules;
use super::rules::{Transaction, bytea, item_of, sorted};

pub(super) const QUESTION: &str = "DO $default_grace$";
pub(super) const RECLAIMS: &str = "DO $default_reclaim$";

/// The tombstone with the empty name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) timeline: u32,
    /// The largest token at the start of its period.
    pub(super) floor: i64,
    /// The time of its creation, instead of a random number.
    pub(super) id: i64,
    /// The end of its period. It is negative once a client has found it past, and 0 if there was no period.
    pub(super) ends: i64,
}

/// Splits a query at the semicolons that are outside the blocks of this module.
pub(super) fn statements(sql: &str) -> Vec<&str> {
    let Some(start) = sql.find(QUESTION).or_else(|| sql.find(RECLAIMS)) else {
        return sql.split("; ").collect();
    };
    let (block, last) = sql[start..].rsplit_once("; ").expect("a query for the result");
    sql[..start].split_terminator("; ").chain([block, last]).collect()
}

/// The value in the declaration of a block's variable.
fn declared<'a>(block: &'a str, variable: &str) -> &'a str {
    let line = block.lines().find(|line| line.split(' ').next() == Some(variable));
    line.and_then(|line| line.split_once(" := ")?.1.strip_suffix(';')).expect("a declaration")
}

fn unescaped(literal: &str) -> Vec<u8> {
    let mut parts = literal["E'".len()..literal.len() - 1].split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).expect("hex"));
        bytes.extend(part[2..].bytes());
    }
    bytes
}

impl Transaction<'_> {
    /// Returns the result of the block that asks about the period.
    pub(super) fn default_grace(&mut self, block: &str, timeline: u32, was_standby: bool) -> String {
        let may_write = declared(block, "may_write") == "true";
        let (length, now): (i64, _) = (declared(block, "length").parse().expect("a length"), self.now);
        let stored = self.tables.default_grace;
        let is_due = was_standby || stored.is_some();
        let current = stored.filter(|record| record.timeline == timeline);
        let tokens = self.tables.locks.values().filter_map(|lock| lock.last_token);
        let largest = if is_due { tokens.fold(self.tables.token_floor, i64::max) } else { 0 };
        let (floor, id) = current.map_or((largest, now), |record| (record.floor, record.id));
        let ends = match current {
            Some(Record { ends, .. }) if ends > now => ends.min(now + length),
            Some(Record { ends, .. }) => -ends.abs(),
            None if !may_write => return if is_due { "due" } else { "unrecorded" }.to_owned(),
            None if is_due => {
                for waiter in self.tables.locks.values_mut().flat_map(|lock| &mut lock.waiters) {
                    waiter.contact.alive_until = waiter.contact.alive_until.min(now);
                }
                now + length
            }
            None => 0,
        };
        if may_write {
            self.tables.default_grace = Some(Record { timeline, floor, id, ends });
        }
        if ends > 0 || (1..=now).contains(&-ends) {
            format!("recorded {timeline:08X} {floor} {id} {} {now}", ends.abs())
        } else {
            format!("recorded {timeline:08X} {floor} {id}")
        }
    }

    /// Returns the result of the block that reclaims.
    pub(super) fn default_reclaim(&mut self, block: &str) -> String {
        self.needs_flush = true;
        let is_in_time = self.now < declared(block, "ends").parse().expect("a time");
        let rules = Rules::Default { first_floor: declared(block, "first_floor").parse().expect("a token") };
        let requests = sorted(&unescaped(declared(block, "requests")));
        let mut outcomes = vec!["not held"; requests.len()];
        for request in &requests {
            self.open(&bytea(&request["name"]));
            if is_in_time && self.reclaim(request, rules) {
                outcomes[item_of(request)] = "reclaimed";
            }
        }
        outcomes.join(",")
    }
}
