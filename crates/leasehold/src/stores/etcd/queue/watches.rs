//! Watches for key deletions. All waiters of a store share one stream.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use tonic::Status;

use crate::clock::collections::{HashMap, HashSet};
use crate::clock::task::locked;
use crate::stores::etcd::client::connection::Client;
use crate::stores::etcd::client::stream::{Outbox, Protocol};
use crate::stores::etcd::format::keys::Span;
use crate::stores::etcd::format::messages::{
    DELETED, KeyValue, WITHOUT_WRITES, WatchCancel, WatchCreate, WatchOp, WatchRequest, WatchResponse,
};
use crate::types::Result;

#[derive(Debug)]
pub(crate) struct Watches {
    client: Arc<Client>,
    state: Arc<Mutex<WatchTable>>,
}

#[derive(Debug, Default)]
struct WatchTable {
    outbox: Outbox<WatchRequest>,
    last_id: i64,
    /// The stream number and signal of each active watch.
    signals: HashMap<i64, (u64, Arc<Signal>)>,
    /// Watches that the server has not confirmed yet.
    unconfirmed: HashSet<i64>,
}

#[derive(Debug, Default)]
struct Signal {
    notify: Notify,
    /// The revision at which the key was deleted, or 0 before any delete event.
    deleted: AtomicI64,
    /// For a watch on a range: the delete events that have not been taken yet.
    deletions: Option<Mutex<Vec<KeyValue>>>,
}

/// A watch on a key or a range, cancelled on drop.
#[derive(Debug)]
pub(crate) struct Watch {
    pub(crate) key: Vec<u8>,
    state: Arc<Mutex<WatchTable>>,
    id: i64,
    signal: Arc<Signal>,
}

impl Watches {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        Self { client, state: Arc::default() }
    }

    /// Watches a key for deletion. The watch also fires once it is established, so the caller can check for
    /// an earlier deletion. Starting from a past revision instead would be slower: the server catches such
    /// watches up only ten times a second.
    pub(crate) fn watch(&self, key: &[u8]) -> Watch {
        self.create(key, Vec::new(), Signal::default())
    }

    /// Like [`watch`](Self::watch), for a range. See [`Watch::take_deletions`].
    pub(crate) fn watch_span(&self, (start, end): Span) -> Watch {
        self.create(&start, end, Signal { deletions: Some(Mutex::default()), ..Signal::default() })
    }

    fn create(&self, key: &[u8], range_end: Vec<u8>, signal: Signal) -> Watch {
        let mut state = locked(&self.state);
        state.last_id += 1;
        let (id, signal) = (state.last_id, Arc::new(signal));
        let create = WatchCreate { key: key.into(), range_end, filters: vec![WITHOUT_WRITES], watch_id: id };
        let request = WatchRequest { request: Some(WatchOp::Create(create)) };
        let stream = state.outbox.send(request, &self.client, &self.state);
        state.signals.insert(id, (stream, signal.clone()));
        state.unconfirmed.insert(id);
        drop(state);
        Watch { key: key.into(), state: self.state.clone(), id, signal }
    }

    pub(crate) fn count(&self) -> usize {
        locked(&self.state).signals.len()
    }
}

impl Watch {
    /// Whether the watch is established or pending.
    pub(crate) fn is_active(&self) -> bool {
        locked(&self.state).signals.contains_key(&self.id)
    }

    /// Closes the stream if the server still has not confirmed this watch.
    pub(crate) fn close_if_unconfirmed(&self) {
        let mut state = locked(&self.state);
        if let Some((stream, _)) =
            state.signals.get(&self.id).filter(|_| state.unconfirmed.contains(&self.id))
        {
            let stream = *stream;
            tracing::warn!(watch = self.id, "etcd did not confirm a watch, reopening the stream");
            state.close(stream);
        }
    }

    /// Resolves when the watch is established, and whenever the key may have been deleted.
    pub(crate) async fn fired(&self) {
        self.signal.notify.notified().await;
    }

    /// The keys in the range that were deleted since the last call.
    pub(crate) fn take_deletions(&self) -> Vec<KeyValue> {
        self.signal.deletions.as_ref().map_or_default(|keys| std::mem::take(&mut *locked(keys)))
    }

    /// The revision of the delete event, if one has arrived.
    pub(crate) fn deleted(&self) -> Option<i64> {
        Some(self.signal.deleted.load(Ordering::Acquire)).filter(|revision| *revision > 0)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = locked(&self.state);
        state.unconfirmed.remove(&self.id);
        // A watch that the server cancelled has already been removed.
        if let Some((stream, _)) = state.signals.remove(&self.id) {
            let cancel = WatchOp::Cancel(WatchCancel { watch_id: self.id });
            let _ = state.outbox.send_on(stream, WatchRequest { request: Some(cancel) });
        }
    }
}

impl Protocol for WatchTable {
    type Request = WatchRequest;
    type Reply = WatchResponse;
    const PATH: &'static str = "/etcdserverpb.Watch/Watch";

    fn outbox(&mut self) -> &mut Outbox<WatchRequest> {
        &mut self.outbox
    }

    /// Fails if the server cancelled a watch for any reason but compaction, such as an expired auth token.
    fn receive(&mut self, _: u64, reply: &WatchResponse) -> Result<(), Status> {
        let deletion = reply.events.iter().find(|event| event.kind == DELETED);
        self.unconfirmed.remove(&reply.watch_id);
        if reply.canceled {
            if let Some((_, signal)) = self.signals.remove(&reply.watch_id) {
                signal.notify.notify_one();
            }
            if reply.compact_revision == 0 && !reply.cancel_reason.is_empty() {
                return Err(Status::unknown(reply.cancel_reason.clone()));
            }
        } else if (reply.created || deletion.is_some())
            && let Some((_, signal)) = self.signals.get(&reply.watch_id)
        {
            let deleted = deletion.and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
            signal.deleted.fetch_max(deleted, Ordering::AcqRel);
            if let Some(deletions) = &signal.deletions {
                let events = reply.events.iter().filter(|event| event.kind == DELETED);
                locked(deletions).extend(events.filter_map(|event| event.kv.clone()));
            }
            signal.notify.notify_one();
        }
        Ok(())
    }

    /// Fires and removes the stream's watches. Their waiters read their keys and watch again.
    fn abort(&mut self, stream: u64) {
        for (_, (_, signal)) in self.signals.extract_if(|_, (sent_on, _)| *sent_on == stream) {
            signal.notify.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use prost::Message as _;

    use super::*;
    use crate::stores::etcd::format::messages::Event;

    /// Creates a watch on each of these streams, with IDs from 1.
    fn watches_on<const N: usize>(streams: [u64; N]) -> (WatchTable, [Arc<Signal>; N]) {
        let (mut state, signals) = (WatchTable::default(), streams.map(|_| Arc::<Signal>::default()));
        state.signals.extend((1..).zip(streams.into_iter().zip(signals.clone())));
        (state, signals)
    }

    fn fired<const N: usize>(signals: &[Arc<Signal>; N]) -> [bool; N] {
        signals.each_ref().map(|signal| signal.notify.notified().now_or_never().is_some())
    }

    fn reply(watch_id: i64) -> WatchResponse {
        WatchResponse { watch_id, ..WatchResponse::default() }
    }

    fn event(watch_id: i64, kind: i32) -> WatchResponse {
        let kv = KeyValue { key: b"a/1f".into(), mod_revision: 9, ..KeyValue::default() };
        WatchResponse { events: vec![Event { kind, kv: Some(kv) }], ..reply(watch_id) }
    }

    #[test]
    fn watch_fires_only_on_creation_cancellation_and_deletion() {
        let (mut state, signals) = watches_on([7; 4]);
        let compacted = WatchResponse { canceled: true, compact_revision: 9, ..reply(3) };
        let created = WatchResponse { created: true, ..reply(4) };
        for (reply, expected) in
            [(event(1, 0), 0), (reply(1), 0), (event(2, DELETED), 2), (compacted, 3), (created, 4)]
        {
            state.receive(7, &reply).unwrap();
            assert_eq!(fired(&signals), [1, 2, 3, 4].map(|id| id == expected), "{reply:?}");
        }
        assert!(state.signals.contains_key(&2) && !state.signals.contains_key(&3));
        let cancel_reason = "etcdserver: invalid auth token".to_owned();
        let rejected = WatchResponse { created: true, canceled: true, cancel_reason, ..reply(-1) };
        assert!(state.receive(7, &rejected).unwrap_err().message().contains("auth token"));
    }

    #[test]
    fn corrupt_reply_does_not_fire_other_watches() {
        let mut random = fastrand::Rng::with_seed(4);
        let encoded = event(1, DELETED).encode_to_vec();
        for _ in 0..10_000 {
            let mut bytes = encoded[..random.usize(..=encoded.len())].to_vec();
            if let Some(byte) = bytes.get_mut(random.usize(..encoded.len())) {
                *byte = random.u8(..);
            }
            let Ok(reply) = WatchResponse::decode(&*bytes) else { continue };
            let (mut state, signals) = watches_on([7; 2]);
            let _ = state.receive(7, &reply);
            assert!(
                (1..).zip(fired(&signals)).all(|(id, fired)| !fired || reply.watch_id == id),
                "{reply:?}"
            );
        }
    }

    #[test]
    fn only_an_unconfirmed_watch_closes_its_stream() {
        for is_confirmed in [true, false] {
            let (mut state, signals) = watches_on([1]);
            state.unconfirmed.insert(1);
            if is_confirmed {
                state.receive(1, &WatchResponse { created: true, ..reply(1) }).unwrap();
                assert_eq!(fired(&signals), [true]);
            }
            let state = Arc::new(Mutex::new(state));
            let watch = Watch { key: Vec::new(), state, id: 1, signal: signals[0].clone() };
            watch.close_if_unconfirmed();
            assert_eq!((watch.is_active(), fired(&signals)), (is_confirmed, [!is_confirmed]));
        }
    }

    #[test]
    fn closing_a_stream_keeps_the_watches_of_its_successor() {
        let (mut state, signals) = watches_on([1, 2]);
        let (outbox, requests) = Outbox::detached(2);
        state.outbox = outbox;
        state.close(1);
        assert_eq!(fired(&signals), [true, false]);
        assert!(!requests.is_closed() && state.signals.contains_key(&2));
        state.close(2);
        assert_eq!(fired(&signals), [false, true]);
        assert!(requests.is_closed() && state.signals.is_empty());
    }
}
