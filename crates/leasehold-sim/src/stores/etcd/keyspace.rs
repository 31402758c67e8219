//! etcd's keys and their history: ranges, comparisons and transactions.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use super::messages::{
    ASCENDING, BY_CREATION, Compare, DeleteResponse, Header, KeyValue, Operand, PutRequest, PutResponse,
    RangeRequest, RangeResponse, Request, Response, ResponseOp, TxnRequest, TxnResponse,
};
use super::refusal::Refusal;

/// What a read without values returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Everything but the value.
    V3_5,
    /// Neither the value nor the lease.
    V3_7,
}

#[derive(Debug)]
struct Change {
    revision: i64,
    key: Vec<u8>,
    before: Option<KeyValue>,
}

#[derive(Debug)]
pub(super) struct Keyspace {
    pub(super) version: Version,
    pub(super) revision: i64,
    compacted: i64,
    keys: BTreeMap<Vec<u8>, KeyValue>,
    /// Oldest first.
    changes: Vec<Change>,
    /// The deletions that no watch has been told of yet.
    pub(super) deletions: Vec<KeyValue>,
}

/// Whether `key` is in a range as etcd writes them: no end means one key, and a zero byte means no limit.
pub(super) fn is_in(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}

fn branch(request: &TxnRequest, succeeded: bool) -> impl Iterator<Item = &Request> {
    let operations = if succeeded { &request.success } else { &request.failure };
    operations.iter().map(|operation| operation.request.as_ref().expect("an operation"))
}

impl Keyspace {
    pub(super) fn new(version: Version, revision: i64) -> Self {
        let (keys, changes, deletions) = Default::default();
        Self { version, revision, compacted: 0, keys, changes, deletions }
    }

    /// A copy without the history.
    pub(super) fn compacted_copy(&self) -> Self {
        Self { compacted: self.revision, keys: self.keys.clone(), ..Self::new(self.version, self.revision) }
    }

    /// The current keys of a range, in key order.
    pub(super) fn within<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
        let from = self.keys.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        from.map(|(_, kv)| kv).take_while(move |kv| is_in(&kv.key, start, end))
    }

    fn header(&self) -> Header {
        Header { revision: self.revision, ..Header::default() }
    }

    fn check_revision(&self, revision: i64) -> Result<(), Refusal> {
        match revision {
            0 => Ok(()),
            _ if revision > self.revision => Err(Refusal::FutureRevision),
            _ if revision < self.compacted => Err(Refusal::Compacted),
            _ => Ok(()),
        }
    }

    pub(super) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Refusal> {
        self.check_revision(request.revision)?;
        let RangeRequest { key, range_end, limit, revision, .. } = request;
        let mut found: BTreeMap<_, _> = self.within(key, range_end).map(|kv| (&kv.key, Some(kv))).collect();
        let later =
            self.changes.iter().rev().take_while(|change| *revision > 0 && change.revision > *revision);
        for change in later.filter(|change| is_in(&change.key, key, range_end)) {
            found.insert(&change.key, change.before.as_ref());
        }
        let mut found: Vec<&KeyValue> = found.into_values().flatten().collect();
        // The count ignores the filters.
        let count = i64::try_from(found.len()).expect("a count");
        let newest = if request.max_create_revision == 0 { i64::MAX } else { request.max_create_revision };
        found.retain(|kv| (request.min_create_revision..=newest).contains(&kv.create_revision));
        match (request.sort_target, request.sort_order) {
            (0, 0) => {}
            (BY_CREATION, ASCENDING) => found.sort_by_key(|kv| kv.create_revision),
            (BY_CREATION, 2) => found.sort_by_key(|kv| -kv.create_revision),
            order => panic!("the model cannot sort by {order:?}"),
        }
        let limit = usize::try_from(*limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let kvs = found.iter().take(limit).map(|kv| self.shown(kv, request.keys_only)).collect();
        Ok(RangeResponse { header: Some(self.header()), kvs, more: found.len() > limit, count })
    }

    fn shown(&self, kv: &KeyValue, keys_only: bool) -> KeyValue {
        match (keys_only, self.version) {
            (false, _) => kv.clone(),
            (true, Version::V3_5) => KeyValue { value: Vec::new(), ..kv.clone() },
            (true, Version::V3_7) => KeyValue { value: Vec::new(), lease: 0, ..kv.clone() },
        }
    }

    fn satisfies(&self, compare: &Compare) -> bool {
        let operand = compare.operand.as_ref().expect("an operand");
        let holds_for = |kv: &KeyValue| {
            let order = match (compare.target, operand) {
                (1, Operand::CreateRevision(revision)) => kv.create_revision.cmp(revision),
                (2, Operand::ModRevision(revision)) => kv.mod_revision.cmp(revision),
                (3, Operand::Value(value)) => kv.value.cmp(value),
                _ => panic!("the model cannot evaluate {compare:?}"),
            };
            [order.is_eq(), order.is_gt(), order.is_lt(), order.is_ne()]
                [usize::try_from(compare.result).expect("an operator")]
        };
        let mut found = self.within(&compare.key, &compare.range_end).peekable();
        if found.peek().is_none() {
            // A missing key has revision 0, but no value.
            return !matches!(operand, Operand::Value(_)) && holds_for(&KeyValue::default());
        }
        found.all(holds_for)
    }

    /// Makes all comparisons, also the nested ones, and lists the operations that will run. etcd does so before any write.
    fn choose<'a>(
        &self,
        request: &'a TxnRequest,
        outcomes: &mut VecDeque<bool>,
        chosen: &mut Vec<&'a Request>,
    ) {
        let succeeded = request.compare.iter().all(|compare| self.satisfies(compare));
        outcomes.push_back(succeeded);
        for operation in branch(request, succeeded) {
            chosen.push(operation);
            if let Request::Txn(nested) = operation {
                self.choose(nested, outcomes, chosen);
            }
        }
    }

    /// Runs a transaction. All its writes get the same revision.
    pub(super) fn transact(
        &mut self,
        request: &TxnRequest,
        has_lease: impl Fn(i64) -> bool,
    ) -> Result<TxnResponse, Refusal> {
        let (mut outcomes, mut operations) = Default::default();
        self.choose(request, &mut outcomes, &mut operations);
        for operation in operations {
            match operation {
                Request::Range(range) => self.check_revision(range.revision)?,
                Request::Put(put) if put.lease != 0 && !has_lease(put.lease) => return Err(Refusal::NoLease),
                Request::Put(put) if put.ignore_value && !self.keys.contains_key(&put.key) => {
                    return Err(Refusal::NoKey);
                }
                Request::Put(_) | Request::Delete(_) | Request::Txn(_) => {}
            }
        }
        let response = self.run(request, &mut outcomes, self.revision + 1)?;
        Ok(TxnResponse { header: Some(self.header()), ..response })
    }

    fn run(
        &mut self,
        request: &TxnRequest,
        outcomes: &mut VecDeque<bool>,
        revision: i64,
    ) -> Result<TxnResponse, Refusal> {
        let (succeeded, mut responses) = (outcomes.pop_front().expect("an outcome"), Vec::new());
        for operation in branch(request, succeeded) {
            let response = match operation {
                Request::Range(range) => Response::Range(self.range(range)?),
                Request::Put(put) => Response::Put(self.put(put, revision)),
                Request::Delete(delete) => Response::Delete(self.delete(&delete.key, revision)),
                Request::Txn(nested) => Response::Txn(self.run(nested, outcomes, revision)?),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: Some(Header::default()), succeeded, responses })
    }

    fn put(&mut self, request: &PutRequest, revision: i64) -> PutResponse {
        let PutRequest { key, value, lease, ignore_value } = request.clone();
        let before = self.keys.get(&key).cloned();
        let create_revision = before.as_ref().map_or(revision, |kv| kv.create_revision);
        let value = before.as_ref().filter(|_| ignore_value).map_or(value, |kv| kv.value.clone());
        let after = KeyValue { key: key.clone(), create_revision, mod_revision: revision, value, lease };
        self.keys.insert(key.clone(), after);
        self.record(Change { revision, key, before });
        PutResponse {}
    }

    fn delete(&mut self, key: &[u8], revision: i64) -> DeleteResponse {
        let Some((key, before)) = self.keys.remove_entry(key) else { return DeleteResponse { deleted: 0 } };
        self.deletions.push(KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() });
        self.record(Change { revision, key, before: Some(before) });
        DeleteResponse { deleted: 1 }
    }

    fn record(&mut self, change: Change) {
        self.revision = change.revision;
        self.changes.push(change);
    }

    /// Deletes the keys of a lease, in one revision.
    pub(super) fn delete_attached(&mut self, lease: i64) {
        let keys: Vec<_> =
            self.keys.values().filter(|kv| kv.lease == lease).map(|kv| kv.key.clone()).collect();
        let revision = self.revision + 1;
        for key in keys {
            self.delete(&key, revision);
        }
    }

    /// Discards the history before `revision`.
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), Refusal> {
        self.check_revision(revision)?;
        if revision == self.compacted {
            return Err(Refusal::Compacted);
        }
        self.compacted = revision;
        self.changes.retain(|change| change.revision > revision);
        Ok(())
    }
}
