//! Watches for key deletions. All waiters of a store share one stream.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures_util::stream;
use tokio::sync::{Notify, mpsc};
use tonic::Status;

use super::connection::{Line, Link};
use super::messages::{
    DELETED, WITHOUT_WRITES, WatchCancel, WatchCreate, WatchRequest, WatchResponse, Watching,
};
use crate::types::Result;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[derive(Debug)]
pub(super) struct Watches {
    link: Arc<Link>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The stream of now, by its number.
    ask: Option<(u64, mpsc::UnboundedSender<WatchRequest>)>,
    streams: u64,
    last: i64,
    /// The stream number and signal of each active watch.
    bells: HashMap<i64, (u64, Arc<Bell>)>,
    /// Watches that the server has not confirmed yet.
    unheard: HashSet<i64>,
}

#[derive(Debug, Default)]
struct Bell {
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
    bell: Arc<Bell>,
}

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Watches {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self { link, state: Arc::default() }
    }

    /// Watches a key for deletion. The watch also fires once it is established, so the caller can check for
    /// an earlier deletion. Starting from a past revision instead would be slower: the server catches such
    /// watches up only ten times a second.
    pub(super) fn watch(&self, key: &[u8]) -> Watch {
        let mut state = locked(&self.state);
        state.last += 1;
        let (id, bell) = (state.last, Arc::new(Bell::default()));
        let create = WatchCreate { key: key.into(), filters: vec![WITHOUT_WRITES], watch_id: id };
        let request = WatchRequest { request: Some(Watching::Create(create)) };
        let unsent = match &state.ask {
            Some((_, ask)) => ask.send(request).err().map(|error| error.0),
            None => Some(request),
        };
        if let Some(request) = unsent {
            let (ask, asked) = mpsc::unbounded_channel();
            let _ = ask.send(request);
            state.streams += 1;
            state.ask = Some((state.streams, ask));
            let work = serve(self.link.clone(), Arc::downgrade(&self.state), state.streams, asked);
            self.link.runtime.spawn(work);
        }
        let stream = state.streams;
        state.bells.insert(id, (stream, bell.clone()));
        state.unheard.insert(id);
        drop(state);
        Watch { key: key.into(), state: self.state.clone(), id, bell }
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.state).bells.len()
    }
}

impl Watch {
    /// Whether the watch is established or pending.
    pub(super) fn goes_on(&self) -> bool {
        locked(&self.state).bells.contains_key(&self.id)
    }

    /// Closes the stream if the server still has not confirmed this watch.
    pub(super) fn must_stand(&self) {
        let mut state = locked(&self.state);
        if let Some((stream, _)) = state.bells.get(&self.id).filter(|_| state.unheard.contains(&self.id)) {
            let stream = *stream;
            tracing::warn!(watch = self.id, "etcd does not answer a watch: the stream is made anew");
            state.end(stream);
        }
    }

    /// Resolves when the watch is established, and whenever the key may have been deleted.
    pub(super) async fn rings(&self) {
        self.bell.notify.notified().await;
    }

    /// The revision of the delete event, if one has arrived.
    pub(super) fn deleted(&self) -> Option<i64> {
        Some(self.bell.deleted.load(Ordering::Acquire)).filter(|revision| *revision > 0)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = locked(&self.state);
        state.unheard.remove(&self.id);
        // A watch that the server cancelled has already been removed.
        if let Some((stream, _)) = state.bells.remove(&self.id)
            && let Some((_, ask)) = state.ask.as_ref().filter(|(number, _)| *number == stream)
        {
            let cancel = Watching::Cancel(WatchCancel { watch_id: self.id });
            let _ = ask.send(WatchRequest { request: Some(cancel) });
        }
    }
}

/// Serves watches until their connection is over; then everybody looks, and watches anew.
async fn serve(
    link: Arc<Link>,
    state: Weak<Mutex<State>>,
    number: u64,
    asked: mpsc::UnboundedReceiver<WatchRequest>,
) {
    let deadline = link.deadline(None);
    if let Ok(line) = link.line(deadline).await
        && let Err(status) = listen(&line, &state, asked).await
    {
        tracing::debug!(%status, "the stream of watches ended");
        link.hear(&line, status).await;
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
        self.bells.retain(|_, (stream, bell)| {
            if *stream == number {
                bell.notify.notify_one();
            }
            *stream != number
        });
    }
}

async fn listen(
    line: &Line,
    state: &Weak<Mutex<State>>,
    asked: mpsc::UnboundedReceiver<WatchRequest>,
) -> Result<(), Status> {
    let questions = stream::unfold(asked, |mut asked| async move { Some((asked.recv().await?, asked)) });
    let work = async {
        let mut answers = line.stream::<WatchRequest, WatchResponse>(WATCH, questions).await?;
        while let Some(answer) = answers.message().await? {
            let Some(state) = state.upgrade() else { break };
            hear(&mut locked(&state), &answer)?;
        }
        Ok(())
    };
    tokio::select! {
        ended = work => ended,
        () = line.over() => Ok(()),
    }
}

/// Fails if the server cancelled a watch for any reason but compaction, such as an expired auth token.
fn hear(state: &mut State, answer: &WatchResponse) -> Result<(), Status> {
    let ring = |bells: &HashMap<i64, (u64, Arc<Bell>)>, deleted: i64| {
        if let Some((_, bell)) = bells.get(&answer.watch_id) {
            bell.deleted.fetch_max(deleted, Ordering::AcqRel);
            bell.notify.notify_one();
        }
    };
    let deletion = answer.events.iter().find(|event| event.kind == DELETED);
    state.unheard.remove(&answer.watch_id);
    if answer.canceled {
        ring(&state.bells, 0);
        state.bells.remove(&answer.watch_id);
        if answer.compact_revision == 0 && !answer.cancel_reason.is_empty() {
            return Err(Status::unknown(answer.cancel_reason.clone()));
        }
    } else if answer.created || deletion.is_some() {
        let deleted = deletion.and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        ring(&state.bells, deleted);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::messages::{Event, KeyValue};
    use super::*;

    fn rung(bell: &Bell) -> bool {
        use std::future::Future as _;
        let mut notified = std::pin::pin!(bell.notify.notified());
        notified.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_ready()
    }

    #[test]
    fn watch_fires_only_on_creation_cancellation_and_deletion() {
        let mut state = State::default();
        let bells: Vec<Arc<Bell>> = (0..4).map(|_| Arc::default()).collect();
        state.bells.extend((1..).zip(bells.iter().map(|bell| (7, bell.clone()))));
        let kv = KeyValue { mod_revision: 9, ..KeyValue::default() };
        let event = |kind| vec![Event { kind, kv: Some(kv.clone()) }];
        hear(&mut state, &WatchResponse { watch_id: 1, events: event(0), ..Default::default() }).unwrap();
        hear(&mut state, &WatchResponse { watch_id: 1, ..Default::default() }).unwrap();
        assert!(bells.iter().all(|bell| !rung(bell)));
        hear(&mut state, &WatchResponse { watch_id: 2, events: event(DELETED), ..Default::default() })
            .unwrap();
        hear(
            &mut state,
            &WatchResponse { watch_id: 3, canceled: true, compact_revision: 9, ..Default::default() },
        )
        .unwrap();
        hear(&mut state, &WatchResponse { watch_id: 4, created: true, ..Default::default() }).unwrap();
        assert_eq!(bells.iter().map(|bell| rung(bell)).collect::<Vec<_>>(), [false, true, true, true]);
        assert!(state.bells.contains_key(&2) && !state.bells.contains_key(&3));
        let reason = "etcdserver: invalid auth token".to_owned();
        let refused = WatchResponse {
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: reason,
            ..Default::default()
        };
        assert!(hear(&mut state, &refused).unwrap_err().message().contains("auth token"));
    }

    #[test]
    fn corrupt_reply_does_not_fire_other_watches() {
        use prost::Message as _;
        let mut random = fastrand::Rng::with_seed(4);
        let kv = KeyValue { key: b"a/1f".into(), mod_revision: 9, ..KeyValue::default() };
        let events = vec![Event { kind: DELETED, kv: Some(kv) }];
        let told = WatchResponse { watch_id: 1, events, ..Default::default() }.encode_to_vec();
        for _ in 0..10_000 {
            let mut bytes = told.clone();
            bytes.truncate(random.usize(..=told.len()));
            if let Some(byte) = bytes.get_mut(random.usize(..told.len())) {
                *byte = random.u8(..);
            }
            let Ok(answer) = WatchResponse::decode(&*bytes) else { continue };
            let mut state = State::default();
            let bells: Vec<Arc<Bell>> = (0..2).map(|_| Arc::default()).collect();
            state.bells.extend((1..).zip(bells.iter().map(|bell| (7, bell.clone()))));
            let _ = hear(&mut state, &answer);
            let rung: Vec<bool> = bells.iter().map(|bell| rung(bell)).collect();
            assert!(!rung[0] || answer.watch_id == 1, "{answer:?}");
            assert!(!rung[1] || answer.watch_id == 2, "{answer:?}");
        }
    }

    #[test]
    fn only_an_unconfirmed_watch_closes_its_stream() {
        let state = Arc::new(Mutex::new(State::default()));
        let bell = Arc::new(Bell::default());
        let watch = Watch { key: Vec::new(), state: state.clone(), id: 1, bell: bell.clone() };
        let begin = || {
            let mut state = locked(&state);
            state.bells.insert(1, (1, bell.clone()));
            state.unheard.insert(1);
        };
        begin();
        hear(&mut locked(&state), &WatchResponse { watch_id: 1, created: true, ..Default::default() })
            .unwrap();
        assert!(rung(&bell));
        watch.must_stand();
        assert!(watch.goes_on() && !rung(&bell));
        begin();
        watch.must_stand();
        assert!(!watch.goes_on() && rung(&bell));
    }

    #[test]
    fn closing_a_stream_keeps_the_watches_of_its_successor() {
        let mut state = State::default();
        let bells: Vec<Arc<Bell>> = (0..2).map(|_| Arc::default()).collect();
        state.bells.extend((1..).zip(bells.iter().zip(1..).map(|(bell, stream)| (stream, bell.clone()))));
        let (ask, _asked) = mpsc::unbounded_channel();
        state.ask = Some((2, ask));
        state.end(1);
        assert!(rung(&bells[0]) && !rung(&bells[1]));
        assert!(state.ask.is_some() && state.bells.contains_key(&2));
        state.end(2);
        assert!(rung(&bells[1]) && state.ask.is_none() && state.bells.is_empty());
    }
}
