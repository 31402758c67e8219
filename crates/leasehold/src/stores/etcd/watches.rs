//! One stream of watches for all waiters of a store: each is told when the key before its own is deleted.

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

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The watches of a store.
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
    /// Who is rung for a watch, and on which stream it goes on.
    bells: HashMap<i64, (u64, Arc<Bell>)>,
    /// The watches that do not stand yet.
    unheard: HashSet<i64>,
}

/// What a watch has to tell.
#[derive(Debug, Default)]
struct Bell {
    notify: Notify,
    /// The revision at which the key was deleted; 0 while no event told of it.
    deleted: AtomicI64,
}

/// A watch of one key. Dropped, it ends.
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

    /// Watches a key for its deletion from when the watch stands, which rings too: what happened before is for a look to find.
    /// (From a revision that is past, a server would bring the watch up only at its next round, ten times a second.)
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

    /// How many keys are watched: for a test's look.
    pub(super) fn count(&self) -> usize {
        locked(&self.state).bells.len()
    }
}

impl Watch {
    /// Whether it goes on at the server, or will.
    pub(super) fn goes_on(&self) -> bool {
        locked(&self.state).bells.contains_key(&self.id)
    }

    /// Ends its stream if the server has not said yet that the watch stands: it had more than enough time.
    pub(super) fn must_stand(&self) {
        let mut state = locked(&self.state);
        if let Some((stream, _)) = state.bells.get(&self.id).filter(|_| state.unheard.contains(&self.id)) {
            let stream = *stream;
            tracing::warn!(watch = self.id, "etcd does not answer a watch: the stream is made anew");
            state.end(stream);
        }
    }

    /// Resolves when the watch stands, and when the key was deleted, or may have been: then it is time to look.
    pub(super) async fn rings(&self) {
        self.bell.notify.notified().await;
    }

    /// At which revision the key was deleted, if an event has told.
    pub(super) fn deleted(&self) -> Option<i64> {
        Some(self.bell.deleted.load(Ordering::Acquire)).filter(|revision| *revision > 0)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = locked(&self.state);
        state.unheard.remove(&self.id);
        // One that has ended at the server is not in the table any more.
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
    /// A stream has ended, and its watches with it; what goes on on a later one goes on.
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

/// Takes in an answer.
///
/// # Errors
/// What ended a watch other than that its past is compacted away, such as a login that has run out: nothing good comes of this
/// stream any more.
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
    fn the_beginning_and_the_end_of_a_watch_and_a_deletion_ring_and_nothing_else_does() {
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
    fn an_answer_that_is_cut_or_garbled_rings_nobody_elses_bell() {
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
    fn a_watch_that_is_never_heard_of_ends_its_stream_and_one_that_stands_does_not() {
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
    fn the_end_of_a_stream_ends_its_own_watches_and_not_those_of_the_next() {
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
