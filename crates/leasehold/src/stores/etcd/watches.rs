//! Watches for key deletions. All waiters of a store share one stream.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures_util::stream;
use tokio::sync::{Notify, mpsc};
use tonic::Status;

use super::connection::{Client, Connection};
use super::messages::{
    DELETED, WITHOUT_WRITES, WatchCancel, WatchCreate, WatchOp, WatchRequest, WatchResponse,
};
use crate::types::Result;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[derive(Debug)]
pub(super) struct Watches {
    client: Arc<Client>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The stream of now, by its number.
    ask: Option<(u64, mpsc::UnboundedSender<WatchRequest>)>,
    streams: u64,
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
}

/// A watch on one key, cancelled on drop.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) key: Vec<u8>,
    state: Arc<Mutex<State>>,
    id: i64,
    signal: Arc<Signal>,
}

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Watches {
    pub(super) fn new(client: Arc<Client>) -> Self {
        Self { client, state: Arc::default() }
    }

    /// Watches a key for deletion. The watch also fires once it is established, so the caller can check for
    /// an earlier deletion. Starting from a past revision instead would be slower: the server catches such
    /// watches up only ten times a second.
    pub(super) fn watch(&self, key: &[u8]) -> Watch {
        let mut state = locked(&self.state);
        state.last_id += 1;
        let (id, signal) = (state.last_id, Arc::new(Signal::default()));
        let create = WatchCreate { key: key.into(), filters: vec![WITHOUT_WRITES], watch_id: id };
        let request = WatchRequest { request: Some(WatchOp::Create(create)) };
        let unsent = match &state.ask {
            Some((_, ask)) => ask.send(request).err().map(|error| error.0),
            None => Some(request),
        };
        if let Some(request) = unsent {
            let (ask, asked) = mpsc::unbounded_channel();
            let _ = ask.send(request);
            state.streams += 1;
            state.ask = Some((state.streams, ask));
            let work = serve(self.client.clone(), Arc::downgrade(&self.state), state.streams, asked);
            self.client.runtime.spawn(work);
        }
        let stream = state.streams;
        state.signals.insert(id, (stream, signal.clone()));
        state.unconfirmed.insert(id);
        drop(state);
        Watch { key: key.into(), state: self.state.clone(), id, signal }
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.state).signals.len()
    }
}

impl Watch {
    /// Whether the watch is established or pending.
    pub(super) fn is_active(&self) -> bool {
        locked(&self.state).signals.contains_key(&self.id)
    }

    /// Closes the stream if the server still has not confirmed this watch.
    pub(super) fn close_if_unconfirmed(&self) {
        let mut state = locked(&self.state);
        if let Some((stream, _)) =
            state.signals.get(&self.id).filter(|_| state.unconfirmed.contains(&self.id))
        {
            let stream = *stream;
            tracing::warn!(watch = self.id, "etcd does not answer a watch: the stream is made anew");
            state.end(stream);
        }
    }

    /// Resolves when the watch is established, and whenever the key may have been deleted.
    pub(super) async fn fired(&self) {
        self.signal.notify.notified().await;
    }

    /// The revision of the delete event, if one has arrived.
    pub(super) fn deleted(&self) -> Option<i64> {
        Some(self.signal.deleted.load(Ordering::Acquire)).filter(|revision| *revision > 0)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = locked(&self.state);
        state.unconfirmed.remove(&self.id);
        // A watch that the server cancelled has already been removed.
        if let Some((stream, _)) = state.signals.remove(&self.id)
            && let Some((_, ask)) = state.ask.as_ref().filter(|(number, _)| *number == stream)
        {
            let cancel = WatchOp::Cancel(WatchCancel { watch_id: self.id });
            let _ = ask.send(WatchRequest { request: Some(cancel) });
        }
    }
}

/// Serves watches until their connection is over; then everybody looks, and watches anew.
async fn serve(
    client: Arc<Client>,
    state: Weak<Mutex<State>>,
    number: u64,
    asked: mpsc::UnboundedReceiver<WatchRequest>,
) {
    let deadline = client.deadline(None);
    if let Ok(connection) = client.connection(deadline).await
        && let Err(status) = listen(&connection, &state, asked).await
    {
        tracing::debug!(%status, "the stream of watches ended");
        client.recover(&connection, status).await;
    }
    if let Some(state) = state.upgrade() {
        locked(&state).end(number);
    }
}

impl State {
    /// Fires and removes the watches on this stream. Their waiters read their keys and watch again.
    fn end(&mut self, number: u64) {
        if self.ask.as_ref().is_some_and(|(stream, _)| *stream == number) {
            self.ask = None;
        }
        self.signals.retain(|_, (stream, signal)| {
            if *stream == number {
                signal.notify.notify_one();
            }
            *stream != number
        });
    }
}

async fn listen(
    connection: &Connection,
    state: &Weak<Mutex<State>>,
    asked: mpsc::UnboundedReceiver<WatchRequest>,
) -> Result<(), Status> {
    let requests = stream::unfold(asked, |mut asked| async move { Some((asked.recv().await?, asked)) });
    let work = async {
        let mut replies = connection.stream::<WatchRequest, WatchResponse>(WATCH, requests).await?;
        while let Some(reply) = replies.message().await? {
            let Some(state) = state.upgrade() else { break };
            hear(&mut locked(&state), &reply)?;
        }
        Ok(())
    };
    tokio::select! {
        ended = work => ended,
        () = connection.abandoned() => Ok(()),
    }
}

/// Fails if the server cancelled a watch for any reason but compaction, such as an expired auth token.
fn hear(state: &mut State, reply: &WatchResponse) -> Result<(), Status> {
    let fire = |signals: &HashMap<i64, (u64, Arc<Signal>)>, deleted: i64| {
        if let Some((_, signal)) = signals.get(&reply.watch_id) {
            signal.deleted.fetch_max(deleted, Ordering::AcqRel);
            signal.notify.notify_one();
        }
    };
    let deletion = reply.events.iter().find(|event| event.kind == DELETED);
    state.unconfirmed.remove(&reply.watch_id);
    if reply.canceled {
        fire(&state.signals, 0);
        state.signals.remove(&reply.watch_id);
        if reply.compact_revision == 0 && !reply.cancel_reason.is_empty() {
            return Err(Status::unknown(reply.cancel_reason.clone()));
        }
    } else if reply.created || deletion.is_some() {
        let deleted = deletion.and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        fire(&state.signals, deleted);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::messages::{Event, KeyValue};
    use super::*;

    fn has_fired(signal: &Signal) -> bool {
        use std::future::Future as _;
        let mut notified = std::pin::pin!(signal.notify.notified());
        notified.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_ready()
    }

    #[test]
    fn watch_fires_only_on_creation_cancellation_and_deletion() {
        let mut state = State::default();
        let signals: Vec<Arc<Signal>> = (0..4).map(|_| Arc::default()).collect();
        state.signals.extend((1..).zip(signals.iter().map(|signal| (7, signal.clone()))));
        let kv = KeyValue { mod_revision: 9, ..KeyValue::default() };
        let event = |kind| vec![Event { kind, kv: Some(kv.clone()) }];
        hear(&mut state, &WatchResponse { watch_id: 1, events: event(0), ..Default::default() }).unwrap();
        hear(&mut state, &WatchResponse { watch_id: 1, ..Default::default() }).unwrap();
        assert!(signals.iter().all(|signal| !has_fired(signal)));
        hear(&mut state, &WatchResponse { watch_id: 2, events: event(DELETED), ..Default::default() })
            .unwrap();
        hear(
            &mut state,
            &WatchResponse { watch_id: 3, canceled: true, compact_revision: 9, ..Default::default() },
        )
        .unwrap();
        hear(&mut state, &WatchResponse { watch_id: 4, created: true, ..Default::default() }).unwrap();
        assert_eq!(
            signals.iter().map(|signal| has_fired(signal)).collect::<Vec<_>>(),
            [false, true, true, true]
        );
        assert!(state.signals.contains_key(&2) && !state.signals.contains_key(&3));
        let reason = "etcdserver: invalid auth token".to_owned();
        let rejected = WatchResponse {
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: reason,
            ..Default::default()
        };
        assert!(hear(&mut state, &rejected).unwrap_err().message().contains("auth token"));
    }

    #[test]
    fn corrupt_reply_does_not_fire_other_watches() {
        use prost::Message as _;
        let mut random = fastrand::Rng::with_seed(4);
        let kv = KeyValue { key: b"a/1f".into(), mod_revision: 9, ..KeyValue::default() };
        let events = vec![Event { kind: DELETED, kv: Some(kv) }];
        let encoded = WatchResponse { watch_id: 1, events, ..Default::default() }.encode_to_vec();
        for _ in 0..10_000 {
            let mut bytes = encoded.clone();
            bytes.truncate(random.usize(..=encoded.len()));
            if let Some(byte) = bytes.get_mut(random.usize(..encoded.len())) {
                *byte = random.u8(..);
            }
            let Ok(reply) = WatchResponse::decode(&*bytes) else { continue };
            let mut state = State::default();
            let signals: Vec<Arc<Signal>> = (0..2).map(|_| Arc::default()).collect();
            state.signals.extend((1..).zip(signals.iter().map(|signal| (7, signal.clone()))));
            let _ = hear(&mut state, &reply);
            let has_fired: Vec<bool> = signals.iter().map(|signal| has_fired(signal)).collect();
            assert!(!has_fired[0] || reply.watch_id == 1, "{reply:?}");
            assert!(!has_fired[1] || reply.watch_id == 2, "{reply:?}");
        }
    }

    #[test]
    fn only_an_unconfirmed_watch_closes_its_stream() {
        let state = Arc::new(Mutex::new(State::default()));
        let signal = Arc::new(Signal::default());
        let watch = Watch { key: Vec::new(), state: state.clone(), id: 1, signal: signal.clone() };
        let begin = || {
            let mut state = locked(&state);
            state.signals.insert(1, (1, signal.clone()));
            state.unconfirmed.insert(1);
        };
        begin();
        hear(&mut locked(&state), &WatchResponse { watch_id: 1, created: true, ..Default::default() })
            .unwrap();
        assert!(has_fired(&signal));
        watch.close_if_unconfirmed();
        assert!(watch.is_active() && !has_fired(&signal));
        begin();
        watch.close_if_unconfirmed();
        assert!(!watch.is_active() && has_fired(&signal));
    }

    #[test]
    fn closing_a_stream_keeps_the_watches_of_its_successor() {
        let mut state = State::default();
        let signals: Vec<Arc<Signal>> = (0..2).map(|_| Arc::default()).collect();
        state
            .signals
            .extend((1..).zip(signals.iter().zip(1..).map(|(signal, stream)| (stream, signal.clone()))));
        let (ask, _asked) = mpsc::unbounded_channel();
        state.ask = Some((2, ask));
        state.end(1);
        assert!(has_fired(&signals[0]) && !has_fired(&signals[1]));
        assert!(state.ask.is_some() && state.signals.contains_key(&2));
        state.end(2);
        assert!(has_fired(&signals[1]) && state.ask.is_none() && state.signals.is_empty());
    }
}
