//! The etcd client: one connection to one member, with failover to the others.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tonic::client::Grpc;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::config::EtcdConfig;
use super::error::{Reason, Trouble, Verdict, verdict};
use super::messages::{AuthenticateRequest, AuthenticateResponse, Empty, StatusResponse};
use super::transport::{Connector, Wire};
use crate::clock::{self, Instant};
use crate::store::address::{Secret, login_variable};
use crate::store::tls;
use crate::types::{Error, ErrorKind, Result};

/// The head start of each member before the next one is dialled in parallel.
const STAGGER: Duration = Duration::from_millis(250);
/// The pause after every member has failed. Jitter makes it up to four times as long.
const AFTER_FAILURE: Duration = Duration::from_millis(50);
/// Large enough for a queue of ten thousand waiters.
const LARGEST_ANSWER: usize = 64 << 20;

/// Whether a call changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Reads,
    Writes,
}

/// An authenticated connection to one member.
#[derive(Debug)]
pub(super) struct Line {
    wire: Wire,
    /// The member's index in the URL.
    index: usize,
    number: u64,
    token: Mutex<Option<MetadataValue<Ascii>>>,
    /// The login in progress, shared by all callers.
    login: Mutex<Option<watch::Receiver<LoggedIn>>>,
    /// Notifies the connection's streams when it is abandoned.
    over: watch::Sender<bool>,
    pub(super) status: StatusResponse,
}

/// `None` while the dial is in progress.
type Dialled = Option<Result<Arc<Line>>>;

/// `None` while the login is in progress.
type LoggedIn = Option<Result<()>>;

#[derive(Debug)]
pub(super) struct Link {
    connector: Connector,
    endpoints: Vec<Uri>,
    names: Vec<String>,
    login: Option<(String, Secret)>,
    pub(super) location: Arc<str>,
    pub(super) timeout: Duration,
    pub(super) runtime: Handle,
    open: Mutex<(Option<Arc<Line>>, u64)>,
    /// The dial in progress, shared by all callers.
    dial: Mutex<Option<watch::Receiver<Dialled>>>,
    /// The member to dial first: the last one that worked, or the one after the last that failed.
    first: AtomicUsize,
    disturbed: Notify,
}

impl Link {
    /// Reads the files named in the URL, but does not connect.
    pub(super) fn new(config: &EtcdConfig, runtime: Handle) -> Result<Arc<Self>> {
        let location = config.location();
        let login = config.credentials(login_variable).map_err(|error| error.on_store(&location))?;
        let scheme = if config.is_tls { "https" } else { "http" };
        let endpoint = |place: &String| {
            let wrong = |error| Error::invalid(format!("the host {place} cannot be used")).caused_by(error);
            format!("{scheme}://{place}").parse::<Uri>().map_err(wrong)
        };
        Ok(Arc::new(Self {
            connector: Connector::new(config).map_err(|error| error.on_store(&location))?,
            endpoints: config.endpoints.iter().map(endpoint).collect::<Result<_>>()?,
            names: config.endpoints.clone(),
            login,
            location,
            timeout: config.timeout,
            runtime,
            open: Mutex::default(),
            dial: Mutex::default(),
            first: AtomicUsize::new(0),
            disturbed: Notify::new(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, (Option<Arc<Line>>, u64)> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn user(&self) -> Option<&str> {
        self.login.as_ref().map(|(user, _)| user.as_str())
    }

    /// Each member's `host:port`.
    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    /// The deadline of a call. One that concerns a lease gets at most a third of its TTL.
    pub(super) fn deadline(&self, ttl: Option<Duration>) -> Instant {
        clock::now().plus(ttl.map_or(self.timeout, |ttl| self.timeout.min(ttl / 3)))
    }

    /// Asks for all held locks to be revalidated immediately.
    pub(super) fn disturb(&self) {
        self.disturbed.notify_one();
    }

    pub(super) async fn revalidation_needed(&self) {
        self.disturbed.notified().await;
    }

    /// Returns the current connection, dialling if there is none.
    pub(super) async fn line(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Line>> {
        if let Some(line) = self.state().0.clone() {
            return Ok(line);
        }
        let mut dialled = self.dialled();
        let late = || {
            Error::new(ErrorKind::Unavailable, "no member of etcd was reached in time")
                .on_store(&self.location)
        };
        let dialled = clock::timeout_at(deadline, dialled.wait_for(Option::is_some)).await;
        let dialled = dialled.and_then(|dialled| dialled.ok()?.clone());
        dialled.unwrap_or_else(|| Err(late().advise("is it running, and is this its address?")))
    }

    /// Joins the dial in progress, or starts one on the store's runtime.
    fn dialled(self: &Arc<Self>) -> watch::Receiver<Dialled> {
        let mut dial = self.dial.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(dialled) = dial.as_ref() {
            return dialled.clone();
        }
        let (tell, dialled) = watch::channel(None);
        *dial = Some(dialled.clone());
        let link = self.clone();
        self.runtime.spawn(async move {
            let line = link.dial_once().await;
            let failed = line.is_err();
            let _ = tell.send_replace(Some(line));
            if failed {
                // During the pause, callers get the same error without any traffic.
                clock::sleep(AFTER_FAILURE + clock::jitter(AFTER_FAILURE * 3)).await;
            }
            *link.dial.lock().unwrap_or_else(PoisonError::into_inner) = None;
        });
        dialled
    }

    async fn dial_once(&self) -> Result<Arc<Line>> {
        if let Some(line) = self.state().0.clone() {
            return Ok(line);
        }
        let (number, is_first) = {
            let mut state = self.state();
            state.1 += 1;
            (state.1, state.1 == 1)
        };
        let line = self.dial_all(number).await?;
        self.first.store(line.index, Ordering::Relaxed);
        self.state().0 = Some(line.clone());
        if !is_first {
            self.disturb();
        }
        Ok(line)
    }

    /// Dials the members at staggered times and returns the first that responds.
    async fn dial_all(&self, number: u64) -> Result<Arc<Line>> {
        let count = self.endpoints.len();
        let first = self.first.load(Ordering::Relaxed);
        let dials = (0..count).map(|place| async move {
            let head_start = STAGGER * u32::try_from(place).unwrap_or(u32::MAX);
            clock::sleep(head_start).await;
            let index = (first + place) % count;
            // Nothing else times out a server that freezes during the TLS handshake.
            let dialled =
                clock::timeout_at(clock::now().plus(self.timeout * 2), self.dial(index, number)).await;
            let late = || Err(Error::new(ErrorKind::Unavailable, "it did not take the connection in time"));
            dialled.unwrap_or_else(late).map_err(|error| (index, error))
        });
        let mut dials: FuturesUnordered<_> = dials.collect();
        let mut failures = Vec::new();
        while let Some(dialled) = dials.next().await {
            match dialled {
                Ok(line) => return Ok(Arc::new(line)),
                Err(failure) => failures.push(failure),
            }
        }
        // A rejection is more informative than an unreachable member.
        failures.sort_by_key(|(_, error)| error.is_transient());
        let told: Vec<String> =
            failures.iter().map(|(index, error)| format!("{}: {error}", self.names[*index])).collect();
        let kind = failures.first().map_or(ErrorKind::Unavailable, |(_, error)| error.kind());
        let kind = if kind == ErrorKind::Unknown { ErrorKind::Unavailable } else { kind };
        Err(Error::new(kind, format!("no member of etcd can be used ({})", told.join("; ")))
            .on_store(&self.location))
    }

    async fn dial(&self, index: usize, number: u64) -> Result<Line> {
        let wire = Wire::connect(&self.connector, &self.endpoints[index], &self.runtime).await;
        let wire = wire.map_err(|error| {
            tls::failed(&*error).unwrap_or_else(|| {
                Error::new(ErrorKind::Unavailable, "could not connect")
                    .caused_by(Reason(Status::from_error(error)))
            })
        })?;
        let until = clock::now().plus(self.timeout);
        let late = || Error::new(ErrorKind::Unavailable, "it was connected and did not answer");
        let token = clock::timeout_at(until, self.log_in(&wire)).await.ok_or_else(late)??;
        let status = raw::<_, StatusResponse>(&wire, token.as_ref(), STATUS, Empty {});
        let status = clock::timeout_at(until, status).await.ok_or_else(late)?;
        let status = status.map_err(|status| Error::from(verdict(status, self.user()).into_trouble()))?;
        if status.leader == 0 || status.is_learner {
            let what = if status.is_learner { "it is a learner" } else { "it has no leader" };
            return Err(Error::new(ErrorKind::Unavailable, what));
        }
        let over = watch::Sender::new(false);
        Ok(Line { wire, index, number, token: Mutex::new(token), login: Mutex::default(), over, status })
    }

    /// Returns an auth token, or `None` if there is no user or authentication is disabled.
    async fn log_in(&self, wire: &Wire) -> Result<Option<MetadataValue<Ascii>>> {
        let Some((name, password)) = &self.login else { return Ok(None) };
        let request = AuthenticateRequest { name: name.clone(), password: password.expose().to_owned() };
        match raw::<_, AuthenticateResponse>(wire, None, AUTHENTICATE, request).await {
            Ok(answer) => {
                let unreadable = |_| Error::new(ErrorKind::Rejected, "etcd's login answers with no token");
                let mut token = MetadataValue::try_from(answer.token).map_err(unreadable)?;
                token.set_sensitive(true);
                Ok(Some(token))
            }
            Err(status) if status.message().contains("authentication is not enabled") => Ok(None),
            Err(status) => Err(verdict(status, Some(name)).into_trouble().into()),
        }
    }

    /// Abandons an unresponsive connection. The next dial starts with another member.
    pub(super) fn give_up(&self, line: &Line) {
        let mut state = self.state();
        if state.0.as_ref().is_some_and(|open| open.number == line.number) {
            state.0 = None;
            self.first.store((line.index + 1) % self.endpoints.len(), Ordering::Relaxed);
            drop(state);
            self.disturb();
        }
        line.over.send_replace(true);
    }

    /// The number of the current connection.
    pub(super) fn number(&self) -> Option<u64> {
        self.state().0.as_ref().map(|line| line.number)
    }

    /// Abandons the connection with this number if it is still the current one.
    pub(super) fn give_up_number(&self, number: u64) {
        let open = self.state().0.clone();
        if let Some(line) = open.filter(|line| line.number == number) {
            self.give_up(&line);
        }
    }

    /// Recovers from the error that closed a stream.
    pub(super) async fn hear(self: &Arc<Self>, line: &Arc<Line>, status: Status) {
        match verdict(status, self.user()) {
            Verdict::LogIn(_) => {
                let until = clock::now().plus(self.timeout);
                if let Err(error) = self.log_in_anew(line, line.token().as_ref(), until).await {
                    tracing::debug!(%error, "could not log in again");
                    self.give_up(line);
                }
            }
            Verdict::Unsent(_) | Verdict::Elsewhere(_) | Verdict::Unknown(_) => self.give_up(line),
            Verdict::Final(_) => {}
        }
    }

    /// Makes a unary call. Retries up to twice if it is a read or certainly had no effect.
    pub(super) async fn call<Q, A>(
        self: &Arc<Self>,
        path: &'static str,
        request: Q,
        effect: Effect,
        deadline: Instant,
    ) -> Result<A, Trouble>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut tries = 0;
        loop {
            tries += 1;
            let line = self.line(deadline).await?;
            let (token, began) = (line.token(), clock::now());
            let answer = raw::<Q, A>(&line.wire, token.as_ref(), path, request.clone());
            let verdict = match clock::timeout_at(deadline, answer).await {
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(status)) => verdict(status, self.user()),
                None => Verdict::Unknown(Error::new(ErrorKind::Unknown, "etcd did not answer in time")),
            };
            let may_again = tries <= 2 && clock::now() < deadline;
            let error = match verdict {
                Verdict::LogIn(_) if may_again && self.login.is_some() => {
                    match self.log_in_anew(&line, token.as_ref(), deadline).await {
                        // The connection was abandoned. Retry on a new one.
                        Err(error) if error.is_transient() && clock::now() < deadline => {}
                        login => login?,
                    }
                    continue;
                }
                Verdict::Unsent(_) if may_again => {
                    self.give_up(&line);
                    continue;
                }
                Verdict::Elsewhere(error) | Verdict::Unsent(error) => {
                    self.give_up(&line);
                    if may_again && self.endpoints.len() > 1 {
                        continue;
                    }
                    error
                }
                Verdict::Unknown(error) => {
                    // A call that timed out with very little time to run is no evidence of a bad connection.
                    if clock::now() < deadline || clock::now().since(began) >= self.timeout / 4 {
                        self.give_up(&line);
                    }
                    match effect {
                        Effect::Reads if may_again => continue,
                        Effect::Reads => Error::new(ErrorKind::Unavailable, "etcd did not answer a question")
                            .caused_by(error),
                        Effect::Writes => error,
                    }
                }
                verdict => return Err(self.place(verdict.into_trouble())),
            };
            return Err(self.place(error.into()));
        }
    }

    fn place(&self, trouble: Trouble) -> Trouble {
        match trouble {
            Trouble::Failed(error) => Trouble::Failed(error.on_store(&self.location)),
            Trouble::Full(error) => Trouble::Full(error.on_store(&self.location)),
            Trouble::Denied(error) => Trouble::Denied(error.on_store(&self.location)),
            Trouble::NoLease => Trouble::NoLease,
        }
    }

    /// Replaces the `old` token, unless another task just did. Abandons the connection if that takes too
    /// long.
    ///
    /// # Errors
    /// Never `Unknown`, because a login does not affect any lock.
    async fn log_in_anew(
        self: &Arc<Self>,
        line: &Arc<Line>,
        old: Option<&MetadataValue<Ascii>>,
        deadline: Instant,
    ) -> Result<()> {
        let Some(mut login) = self.login(line, old) else { return Ok(()) };
        let began = clock::now();
        let login = clock::timeout_at(deadline, login.wait_for(Option::is_some)).await;
        if let Some(login) = login.and_then(|login| login.ok()?.clone()) {
            return login;
        }
        // As in `call`, a very short wait is no evidence of a bad connection.
        if clock::now().since(began) >= self.timeout / 4 {
            self.give_up(line);
        }
        Err(self.late_login())
    }

    fn late_login(&self) -> Error {
        Error::new(ErrorKind::Unavailable, "etcd did not take the login in time").on_store(&self.location)
    }

    /// Joins the login in progress, or starts one. Returns `None` if the token has already been replaced. The
    /// login is spawned because others depend on it even if this caller is no longer polled.
    fn login(
        self: &Arc<Self>,
        line: &Arc<Line>,
        old: Option<&MetadataValue<Ascii>>,
    ) -> Option<watch::Receiver<LoggedIn>> {
        let mut login = line.login();
        if line.token().as_ref() != old {
            return None;
        }
        if let Some(login) = login.as_ref() {
            return Some(login.clone());
        }
        let (tell, logged_in) = watch::channel(None);
        *login = Some(logged_in.clone());
        let (link, line) = (self.clone(), line.clone());
        self.runtime.spawn(async move {
            let ended = link.log_in_once(&line).await;
            if ended.as_ref().is_err_and(Error::is_transient) {
                link.give_up(&line);
            }
            // The new token is already stored, so another login starts only if that is rejected too.
            *line.login() = None;
            let _ = tell.send_replace(Some(ended));
        });
        Some(logged_in)
    }

    async fn log_in_once(&self, line: &Line) -> Result<()> {
        let until = clock::now().plus(self.timeout);
        let token = tokio::select! {
            token = clock::timeout_at(until, self.log_in(&line.wire)) => token,
            () = line.over() => None,
        };
        let token = token.ok_or_else(|| self.late_login())?.map_err(|error| match error.kind() {
            ErrorKind::Unknown => Error::new(ErrorKind::Unavailable, "etcd did not answer the login")
                .caused_by(error)
                .on_store(&self.location),
            _ => error.on_store(&self.location),
        })?;
        *line.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
        Ok(())
    }
}

impl Line {
    fn token(&self) -> Option<MetadataValue<Ascii>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn login(&self) -> MutexGuard<'_, Option<watch::Receiver<LoggedIn>>> {
        self.login.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resolves when the connection is abandoned.
    pub(super) fn over(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut over = self.over.subscribe();
        async move {
            let _ = over.wait_for(|over| *over).await;
        }
    }

    /// Opens a bidirectional stream.
    pub(super) async fn stream<Q, A>(
        &self,
        path: &'static str,
        questions: impl Stream<Item = Q> + Send + 'static,
    ) -> std::result::Result<Streaming<A>, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = ready(&self.wire).await?;
        let request = asked(questions, self.token().as_ref());
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        Ok(grpc.streaming(request, PathAndQuery::from_static(path), codec).await?.into_inner())
    }
}

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

async fn ready(wire: &Wire) -> std::result::Result<Grpc<Wire>, Status> {
    let mut grpc =
        Grpc::with_origin(wire.clone(), wire.member().clone()).max_decoding_message_size(LARGEST_ANSWER);
    grpc.ready().await.map_err(Status::from_error)?;
    Ok(grpc)
}

fn asked<T>(question: T, token: Option<&MetadataValue<Ascii>>) -> Request<T> {
    let mut request = Request::new(question);
    // Makes a member without a leader fail immediately instead of blocking.
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}

async fn raw<Q, A>(
    wire: &Wire,
    token: Option<&MetadataValue<Ascii>>,
    path: &'static str,
    question: Q,
) -> std::result::Result<A, Status>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut grpc = ready(wire).await?;
    let codec: ProstCodec<Q, A> = ProstCodec::default();
    let answer = grpc.unary(asked(question, token), PathAndQuery::from_static(path), codec).await?;
    Ok(answer.into_inner())
}
