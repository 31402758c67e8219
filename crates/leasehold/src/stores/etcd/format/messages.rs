//! The etcd v3 messages that locks need, as defined in `rpc.proto`, `kv.proto` and `auth.proto`. Unused
//! fields are omitted.

use prost::{Message, Oneof};

/// Sorts by create revision.
pub(crate) const BY_CREATION: i32 = 2;
pub(crate) const ASCENDING: i32 = 1;
const DESCENDING: i32 = 2;
/// The type of a delete event.
pub(crate) const DELETED: i32 = 1;
/// The watch filter that omits put events.
pub(crate) const WITHOUT_WRITES: i32 = 0;
const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const LESS: i32 = 2;
const NOT_EQUAL: i32 = 3;
const CREATION: i32 = 1;
const MODIFICATION: i32 = 2;
const VALUE: i32 = 3;

/// The Rust type of a field.
macro_rules! field_type {
    (repeated $($item:tt)+) => { Vec<field_type!($($item)+)> };
    (optional $($item:tt)+) => { Option<field_type!($($item)+)> };
    (message $name:ident) => { $name };
    (bytes) => { Vec<u8> };
    (string) => { String };
    (bool) => { bool };
    (int32) => { i32 };
    (int64) => { i64 };
    (uint64) => { u64 };
}

/// Declares messages without a `oneof`. Each field has the type and the number from its `.proto` file.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident {
        $($(#[$field_doc:meta])* $field:ident: $($word:ident)+ $(<$inner:ident>)? = $tag:tt,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Message)]
        pub(crate) struct $name {$(
            $(#[$field_doc])*
            #[prost($($word),+, tag = $tag)]
            pub(crate) $field: field_type!($($word)+ $($inner)?),
        )*}
    )*};
}

messages! {
    Header {
        cluster_id: uint64 = 1,
        member_id: uint64 = 2,
        revision: int64 = 3,
        raft_term: uint64 = 4,
    }

    KeyValue {
        key: bytes = 1,
        create_revision: int64 = 2,
        mod_revision: int64 = 3,
        value: bytes = 5,
        lease: int64 = 6,
    }

    RangeRequest {
        key: bytes = 1,
        range_end: bytes = 2,
        limit: int64 = 3,
        revision: int64 = 4,
        sort_order: int32 = 5,
        sort_target: int32 = 6,
        keys_only: bool = 8,
        min_create_revision: int64 = 12,
        max_create_revision: int64 = 13,
    }

    RangeResponse {
        header: optional message<Header> = 1,
        kvs: repeated message<KeyValue> = 2,
        more: bool = 3,
        /// The number of keys in the range, regardless of the limit.
        count: int64 = 4,
    }

    PutRequest {
        key: bytes = 1,
        value: bytes = 2,
        lease: int64 = 3,
        ignore_value: bool = 5,
    }

    PutResponse {}

    DeleteRequest {
        key: bytes = 1,
    }

    DeleteResponse {
        deleted: int64 = 2,
    }

    TxnRequest {
        compare: repeated message<Compare> = 1,
        success: repeated message<RequestOp> = 2,
        failure: repeated message<RequestOp> = 3,
    }

    TxnResponse {
        header: optional message<Header> = 1,
        succeeded: bool = 2,
        responses: repeated message<ResponseOp> = 3,
    }

    LeaseGrantRequest {
        ttl: int64 = 1,
        /// The ID of the new lease, or 0 to let the server choose one.
        id: int64 = 2,
    }

    LeaseGrantResponse {
        header: optional message<Header> = 1,
        id: int64 = 2,
        ttl: int64 = 3,
        error: string = 4,
    }

    LeaseId {
        id: int64 = 1,
    }

    LeaseRevokeResponse {}

    /// The reply to a keep-alive or time-to-live request. A TTL of zero or less means that the lease is gone.
    LeaseTtl {
        id: int64 = 2,
        ttl: int64 = 3,
    }

    WatchCreate {
        key: bytes = 1,
        range_end: bytes = 2,
        filters: repeated int32 = 5,
        watch_id: int64 = 7,
    }

    WatchCancel {
        watch_id: int64 = 1,
    }

    Event {
        kind: int32 = 1,
        /// In a delete event, `mod_revision` is the revision of the deletion.
        kv: optional message<KeyValue> = 2,
    }

    WatchResponse {
        watch_id: int64 = 2,
        created: bool = 3,
        canceled: bool = 4,
        compact_revision: int64 = 5,
        cancel_reason: string = 6,
        events: repeated message<Event> = 11,
    }

    Empty {}

    AuthenticateRequest {
        name: string = 1,
        password: string = 2,
    }

    AuthenticateResponse {
        header: optional message<Header> = 1,
        token: string = 2,
    }

    StatusResponse {
        header: optional message<Header> = 1,
        version: string = 2,
        db_size: int64 = 3,
        leader: uint64 = 4,
        errors: repeated string = 8,
        db_size_in_use: int64 = 9,
        is_learner: bool = 10,
    }

    Member {
        id: uint64 = 1,
        name: string = 2,
        client_urls: repeated string = 4,
        is_learner: bool = 5,
    }

    MemberListResponse {
        members: repeated message<Member> = 2,
    }

    AlarmMember {
        member_id: uint64 = 1,
        alarm: int32 = 2,
    }

    AlarmResponse {
        alarms: repeated message<AlarmMember> = 2,
    }
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Request {
    #[prost(message, tag = "1")]
    Range(RangeRequest),
    #[prost(message, tag = "2")]
    Put(PutRequest),
    #[prost(message, tag = "3")]
    Delete(DeleteRequest),
    #[prost(message, tag = "4")]
    Txn(TxnRequest),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RequestOp {
    #[prost(oneof = "Request", tags = "1, 2, 3, 4")]
    pub(crate) request: Option<Request>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Response {
    #[prost(message, tag = "1")]
    Range(RangeResponse),
    #[prost(message, tag = "2")]
    Put(PutResponse),
    #[prost(message, tag = "3")]
    Delete(DeleteResponse),
    #[prost(message, tag = "4")]
    Txn(TxnResponse),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ResponseOp {
    #[prost(oneof = "Response", tags = "1, 2, 3, 4")]
    pub(crate) response: Option<Response>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Operand {
    #[prost(int64, tag = "5")]
    CreateRevision(i64),
    #[prost(int64, tag = "6")]
    ModRevision(i64),
    #[prost(bytes, tag = "7")]
    Value(Vec<u8>),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Compare {
    #[prost(int32, tag = "1")]
    pub(crate) result: i32,
    #[prost(int32, tag = "2")]
    pub(crate) target: i32,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) key: Vec<u8>,
    #[prost(oneof = "Operand", tags = "5, 6, 7")]
    pub(crate) operand: Option<Operand>,
    #[prost(bytes = "vec", tag = "64")]
    pub(crate) range_end: Vec<u8>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum WatchOp {
    #[prost(message, tag = "1")]
    Create(WatchCreate),
    #[prost(message, tag = "2")]
    Cancel(WatchCancel),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchRequest {
    #[prost(oneof = "WatchOp", tags = "1, 2")]
    pub(crate) request: Option<WatchOp>,
}

impl Compare {
    fn equal(key: &[u8], target: i32, operand: Operand) -> Self {
        Self { result: EQUAL, target, key: key.into(), operand: Some(operand), range_end: Vec::new() }
    }

    /// The key was created at `revision`. Revision 0 means that it does not exist.
    pub(crate) fn created_at(key: &[u8], revision: i64) -> Self {
        Self::equal(key, CREATION, Operand::CreateRevision(revision))
    }

    /// The key that was created at `revision` has been deleted.
    pub(crate) fn is_gone(key: &[u8], revision: i64) -> Self {
        Self { result: NOT_EQUAL, ..Self::created_at(key, revision) }
    }

    /// The key was last modified at `revision`.
    pub(crate) fn modified_at(key: &[u8], revision: i64) -> Self {
        Self::equal(key, MODIFICATION, Operand::ModRevision(revision))
    }

    /// Every key in the range was created before `revision`. Revision 1 means that the range is empty.
    pub(crate) fn all_created_before((key, range_end): (Vec<u8>, Vec<u8>), revision: i64) -> Self {
        let operand = Some(Operand::CreateRevision(revision));
        Self { result: LESS, target: CREATION, key, operand, range_end }
    }

    /// The range has keys, and none was created before `revision`.
    pub(crate) fn none_created_before(span: (Vec<u8>, Vec<u8>), revision: i64) -> Self {
        Self { result: GREATER, ..Self::all_created_before(span, revision - 1) }
    }

    pub(crate) fn has_value(key: &[u8], value: &[u8]) -> Self {
        Self::equal(key, VALUE, Operand::Value(value.into()))
    }
}

impl RangeRequest {
    pub(crate) fn one(key: &[u8]) -> Self {
        Self { key: key.into(), ..Self::default() }
    }

    /// Reads a range in key order, which is the fastest for the server.
    pub(crate) fn all((key, range_end): (Vec<u8>, Vec<u8>)) -> Self {
        Self { key, range_end, ..Self::default() }
    }

    /// Reads the keys as they were at `revision`. Revision 0 means the latest.
    pub(crate) fn at_revision(self, revision: i64) -> Self {
        Self { revision, ..self }
    }

    pub(crate) fn oldest_first((key, range_end): (Vec<u8>, Vec<u8>)) -> Self {
        Self { key, range_end, sort_order: ASCENDING, sort_target: BY_CREATION, ..Self::default() }
    }

    pub(crate) fn newest_first(span: (Vec<u8>, Vec<u8>)) -> Self {
        Self { sort_order: DESCENDING, ..Self::oldest_first(span) }
    }

    /// Omits the values from the reply. From etcd 3.7 on, such a reply lacks the keys' leases too.
    pub(crate) fn without_values(self) -> Self {
        Self { keys_only: true, ..self }
    }

    /// Limits the number of keys in the reply. A limit of 0 means no limit.
    pub(crate) fn at_most(self, limit: i64) -> Self {
        Self { limit, ..self }
    }

    /// Leaves out the keys that were created after `revision`. Revision 0 means no limit.
    pub(crate) fn created_up_to(self, revision: i64) -> Self {
        Self { max_create_revision: revision, ..self }
    }

    pub(crate) fn created_at(self, revision: i64) -> Self {
        Self { min_create_revision: revision, max_create_revision: revision, ..self }
    }
}

impl From<RangeRequest> for RequestOp {
    fn from(request: RangeRequest) -> Self {
        Self { request: Some(Request::Range(request)) }
    }
}

impl From<PutRequest> for RequestOp {
    fn from(request: PutRequest) -> Self {
        Self { request: Some(Request::Put(request)) }
    }
}

impl RequestOp {
    /// A nested transaction.
    pub(crate) fn branch(compare: Vec<Compare>, success: Vec<Self>, failure: Vec<Self>) -> Self {
        Self { request: Some(Request::Txn(TxnRequest { compare, success, failure })) }
    }

    pub(crate) fn put(key: Vec<u8>, value: Vec<u8>, lease: i64) -> Self {
        PutRequest { key, value, lease, ignore_value: false }.into()
    }

    pub(crate) fn delete(key: &[u8]) -> Self {
        Self { request: Some(Request::Delete(DeleteRequest { key: key.into() })) }
    }
}

impl TxnRequest {
    pub(crate) fn unconditional(success: Vec<RequestOp>) -> Self {
        Self { success, ..Self::default() }
    }

    /// Applies `operation` only if `condition` holds.
    pub(crate) fn guarded(condition: Compare, operation: RequestOp) -> Self {
        Self { compare: vec![condition], success: vec![operation], failure: Vec::new() }
    }
}

impl RangeResponse {
    pub(crate) fn into_first(self) -> Option<KeyValue> {
        self.kvs.into_iter().next()
    }
}

impl TxnResponse {
    /// The store's revision after the transaction.
    pub(crate) fn revision(&self) -> i64 {
        self.header.as_ref().map_or(0, |header| header.revision)
    }

    /// The responses to the transaction's reads, in order.
    pub(crate) fn into_ranges(self) -> impl Iterator<Item = RangeResponse> {
        self.responses.into_iter().filter_map(|op| match op.response {
            Some(Response::Range(range)) => Some(range),
            _ => None,
        })
    }

    /// The keys that the transaction's reads have found, followed by those of its nested transactions.
    pub(crate) fn into_keys(self) -> Vec<KeyValue> {
        let (mut keys, mut nested) = (Vec::new(), Vec::new());
        for response in self.responses.into_iter().filter_map(|op| op.response) {
            match response {
                Response::Range(range) => keys.extend(range.kvs),
                Response::Txn(txn) => nested.extend(txn.into_keys()),
                Response::Put(_) | Response::Delete(_) => {}
            }
        }
        keys.append(&mut nested);
        keys
    }

    /// The first key found by each of the transaction's reads, in order.
    pub(crate) fn into_reads(self) -> impl Iterator<Item = Option<KeyValue>> {
        self.into_ranges().map(RangeResponse::into_first)
    }
}
