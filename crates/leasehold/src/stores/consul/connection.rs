//! Consul's HTTP interface: the calls that locks need, and their JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Client, Method, Request, StatusCode, redirect, retry};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;

use super::config::ConsulConfig;
use super::error::{Refusal, is_over_limit, refused};
use super::limiter::Line;
use super::throttle::Throttle;
use crate::clock;
use crate::clock::task;
use crate::store::address::login_variable;
use crate::store::tls;
use crate::types::{Error, ErrorKind, Escaped, Result};

/// Requests under way at a time for claims and looks. An agent turns the 201st connection from one address away, unless set
/// otherwise, and several processes may share that.
const AT_A_TIME: usize = 24;
/// ... for what keeps held locks: whoever asks for locks never stands in its way.
pub(super) const KEEPING: usize = 24;
/// ... for what gives locks back, which those who ask for them wait for.
pub(super) const GIVING_BACK: usize = 12;
/// The largest answer that is read.
const MOST_BODY: usize = 32 << 20;
/// Operations that every version takes in one transaction.
pub(super) const TXN_OPS: usize = 64;

/// The agent.
#[derive(Clone, Debug)]
pub(super) struct Api {
    client: Client,
    base: String,
    datacenter: Option<String>,
    runtime: Handle,
    pub(super) location: Arc<str>,
    pub(super) timeout: Duration,
    line: Line,
    throttle: Throttle,
}

/// An answer: the server did what was asked, or not (404, 409).
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    /// Consul tells one with every answer to a read, and never 0.
    pub(super) index: u64,
    body: Vec<u8>,
}

impl Answer {
    /// Reads the body.
    ///
    /// # Errors
    /// `Rejected` if it is not what Consul says there.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.body).map_err(|error| {
            let shown = Escaped(&self.body[..self.body.len().min(80)]).to_string();
            let what = format!("the answer is none of Consul's: {shown}");
            Error::new(ErrorKind::Rejected, what).caused_by(error).advise("is this a Consul agent?")
        })
    }

    /// Whether a 404 is Consul's own: of a key that is not there or a session that has ended. What stands before it, a load balancer
    /// without a backend for a moment, says 404 too, and means nothing by it.
    fn is_consuls_own(&self) -> bool {
        let text = self.text();
        self.index > 0 || (text.starts_with("Session id '") && text.ends_with("' not found"))
    }

    /// Whether the agent takes no such key in a path: Consul 1.8 does not know all printed characters (400), and newer versions allow
    /// few (500). In transactions all of them take any key.
    pub(super) fn refuses_path(&self) -> bool {
        let is_named = || self.text().to_ascii_lowercase().contains("invalid key name");
        self.status == StatusCode::BAD_REQUEST || (self.status.is_server_error() && is_named())
    }

    pub(super) fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.body[..self.body.len().min(400)]);
        Escaped(text.trim().as_bytes()).to_string()
    }
}

/// What a request does, which says what a missing answer means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Reads,
    Writes,
}

impl Effect {
    /// The error of an answer that cannot be read: what was to be written may have been.
    fn unread(self, error: Error) -> Error {
        match self {
            Self::Reads => error,
            Self::Writes => {
                let what = "the answer cannot be read, so that nobody knows what was done";
                Error::new(ErrorKind::Unknown, what).caused_by(error)
            }
        }
    }
}

impl Api {
    /// Prepares to call an agent. Nothing is sent.
    ///
    /// # Errors
    /// `Invalid` if a file cannot be read or holds no certificate.
    pub(super) fn new(config: &ConsulConfig, runtime: Handle) -> Result<Self> {
        let mut headers = HeaderMap::new();
        if let Some(token) = config.token(login_variable) {
            let mut value = HeaderValue::from_str(token.expose())
                .map_err(|_| Error::invalid("the ACL token has characters that no token has"))?;
            value.set_sensitive(true);
            headers.insert("x-consul-token", value);
        }
        // A proxy of the environment would see the token; one that redirects could send it elsewhere; and whether a request is
        // sent again is for the claim to say.
        let builder = Client::builder()
            .default_headers(headers)
            .no_proxy()
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .http1_only()
            .tcp_nodelay(true)
            .tcp_keepalive(Duration::from_secs(10))
            .tcp_user_timeout(config.timeout.saturating_mul(2))
            .connect_timeout(config.timeout)
            .pool_idle_timeout(Duration::from_secs(60))
            .pool_max_idle_per_host(AT_A_TIME);
        // Without TLS too, or the client would read the system's certificates, and fail where there are none.
        let tls = if config.is_tls { tls::config(&config.tls, &[b"http/1.1"]) } else { tls::unused() };
        let client = builder
            .tls_backend_preconfigured(tls?)
            .build()
            .map_err(|error| Error::invalid("the HTTP client cannot be set up").caused_by(error))?;
        let scheme = if config.is_tls { "https" } else { "http" };
        Ok(Self {
            client,
            base: format!("{scheme}://{}/v1/", config.authority()),
            datacenter: config.datacenter.clone(),
            runtime,
            location: config.location(),
            timeout: config.timeout,
            line: Line::new(AT_A_TIME),
            throttle: Throttle::default(),
        })
    }

    /// The same agent, for requests that stand in a line of their own, so many of them at a time.
    pub(super) fn beside(&self, at_a_time: usize) -> Self {
        Self { line: Line::new(at_a_time), ..self.clone() }
    }

    /// The runtime on which requests live.
    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// How long a request may take from when it is sent; one that is about a lease must not outlast it.
    pub(super) fn within(&self, ttl: Option<Duration>) -> Duration {
        ttl.map_or(self.timeout, |ttl| self.timeout.min(ttl / 3))
    }

    fn url(&self, path: &[&str], query: &[(&str, &str)]) -> Result<url::Url> {
        let wrong = |_| Error::invalid("the agent's address makes no URL");
        let mut url = url::Url::parse(&self.base).map_err(wrong)?;
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        if let Some(datacenter) = &self.datacenter {
            url.query_pairs_mut().append_pair("dc", datacenter);
        }
        for (key, value) in query {
            if value.is_empty() {
                url.query_pairs_mut().append_key_only(key);
            } else {
                url.query_pairs_mut().append_pair(key, value);
            }
        }
        Ok(url)
    }

    /// Sends a request and takes its answer. Dropped, it goes on in the background: its connection stays good. That the agent takes no
    /// such key in a path is an answer.
    ///
    /// # Errors
    /// `Unavailable` if nothing was done, `Unknown` if that cannot be told, `Rejected` if the server will not.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
        body: Option<String>,
        how: (Effect, Duration),
    ) -> Result<Answer> {
        let place = self.place(how.1).await?;
        self.call_from(place, method, path, query, body, how).await
    }

    /// Waits for its turn to send a request, which does not count for how long that may take. Dropped, nothing was sent.
    ///
    /// # Errors
    /// `Unavailable` if it does not come, and nobody else's is answered for so long.
    pub(super) async fn place(&self, within: Duration) -> Result<OwnedSemaphorePermit> {
        let none = || {
            let what = "the requests that are under way are not answered, and no other can be sent";
            Error::new(ErrorKind::Unavailable, what).on_store(&self.location)
        };
        self.line.turn(within).await.ok_or_else(none)
    }

    /// Waits for what another request does, as [`place`](Self::place) does.
    pub(super) async fn borne<T>(&self, within: Duration, wait: impl Future<Output = T>) -> Option<T> {
        self.line.borne(within, wait).await
    }

    async fn call_from(
        &self,
        place: OwnedSemaphorePermit,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
        body: Option<String>,
        (effect, within): (Effect, Duration),
    ) -> Result<Answer> {
        let url = self.url(path, query)?;
        if effect == Effect::Writes {
            self.throttle.passed().await;
        }
        let mut request = Request::new(method, url);
        *request.timeout_mut() = Some(within.saturating_add(Duration::from_secs(1)));
        *request.body_mut() = body.map(Into::into);
        let client = self.client.clone();
        let work = self.runtime.spawn(async move {
            let _place = place;
            fetch(client, request).await
        });
        let answer = clock::timeout_at(clock::now().plus(within), work).await;
        if let Some(Ok(Ok(answer))) = &answer {
            self.line.moves();
            if effect == Effect::Writes {
                self.throttle.answered(is_over_limit(answer.status, &answer.text()));
            }
        }
        self.judged(path, effect, answer.map(|answer| answer.map_err(|_| task::Ended)))
    }

    /// Waits for a change: a read that the server answers late. Dropped, it is given up.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn wait(&self, path: &[&str], query: &[(&str, &str)], most: Duration) -> Result<Answer> {
        let mut request = Request::new(Method::GET, self.url(path, query)?);
        *request.timeout_mut() = Some(most);
        let work = task::spawn_on(&self.runtime, fetch(self.client.clone(), request));
        self.judged(path, Effect::Reads, clock::timeout_at(clock::now().plus(most), work).await)
    }

    fn judged(
        &self,
        path: &[&str],
        effect: Effect,
        answer: Option<Result<Result<Answer, reqwest::Error>, task::Ended>>,
    ) -> Result<Answer> {
        let unanswered = match effect {
            Effect::Reads => ErrorKind::Unavailable,
            Effect::Writes => ErrorKind::Unknown,
        };
        let error = match answer {
            None => Error::new(unanswered, "no answer came in time"),
            Some(Err(task::Ended)) => {
                Error::new(unanswered, "the runtime that kept the connection has ended")
            }
            Some(Ok(Err(error))) => failed(unanswered, error),
            Some(Ok(Ok(answer))) => match answer.status {
                StatusCode::OK | StatusCode::CONFLICT => return Ok(answer),
                _ if path.first() == Some(&"kv") && answer.refuses_path() => return Ok(answer),
                StatusCode::NOT_FOUND if answer.is_consuls_own() => return Ok(answer),
                StatusCode::NOT_FOUND => {
                    let what = format!("an answer came that is none of Consul's: 404 {}", answer.text());
                    Error::new(unanswered, what).advise(
                        "is this a Consul agent, or does what stands before it reach none at the moment?",
                    )
                }
                status => refused(status, &answer.text(), effect),
            },
        };
        Err(error.on_store(&self.location))
    }
}

async fn fetch(client: Client, request: Request) -> Result<Answer, reqwest::Error> {
    let mut response = client.execute(request).await?;
    let index = response.headers().get("x-consul-index").and_then(|value| value.to_str().ok()?.parse().ok());
    let (status, index) = (response.status(), index.unwrap_or(0));
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > MOST_BODY {
            // Said in the way of the server: it is refused as what it is, too long.
            let body = b"the answer is longer than 32 MiB".to_vec();
            return Ok(Answer { status: StatusCode::PAYLOAD_TOO_LARGE, index, body });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Answer { status, index, body })
}

/// A request without an answer. The client's own words may hold the URL, in which there is no token.
fn failed(unanswered: ErrorKind, error: reqwest::Error) -> Error {
    if error.is_connect() {
        let error = error.without_url();
        if let Some(refusal) = tls::failed(&error) {
            return refusal;
        }
        return Error::new(ErrorKind::Unavailable, "could not connect to the Consul agent")
            .caused_by(Chain::of(&error))
            .advise(
                "is it running there, and does it speak what the URL says: consul: is HTTP, consuls: HTTPS?",
            );
    }
    let what = if error.is_timeout() {
        "no answer came in time"
    } else {
        "the connection broke before the answer came"
    };
    Error::new(unanswered, what).caused_by(Chain::of(&error.without_url()))
}

/// An error with its causes in one line.
#[derive(Debug)]
struct Chain(String);

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Chain {}

impl Chain {
    fn of(error: &dyn std::error::Error) -> Self {
        let mut text = error.to_string();
        let mut next = error.source();
        while let Some(cause) = next {
            text = format!("{text}: {cause}");
            next = cause.source();
        }
        Self(text)
    }
}

/// A key, as Consul tells it.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Entry {
    pub(super) key: String,
    #[serde(default)]
    pub(super) flags: u64,
    #[serde(default, deserialize_with = "from_base64")]
    pub(super) value: Vec<u8>,
    pub(super) modify_index: u64,
    #[serde(default)]
    create_index: u64,
    #[serde(default)]
    session: Option<String>,
}

/// A hold of a key by a session, told apart from every other hold of it by the same session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grip {
    /// Of the latest write.
    pub(super) index: u64,
    /// As of which the key was made: whoever lets go deletes it, and who writes over it does not.
    made: u64,
}

impl Grip {
    /// Whether nobody has let go since.
    pub(super) fn is_that_of(&self, entry: &Entry) -> bool {
        self.made == entry.create_index
    }
}

impl Entry {
    /// The hold of whoever has it now.
    pub(super) fn grip(&self) -> Grip {
        Grip { index: self.modify_index, made: self.create_index }
    }

    /// Whose lock it is.
    pub(super) fn session(&self) -> Option<&str> {
        self.session.as_deref().filter(|session| !session.is_empty())
    }
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    BASE64.decode(text).map_err(serde::de::Error::custom)
}

/// One operation on a key within a transaction.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Op<'a> {
    verb: &'static str,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    flags: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<&'a str>,
}

impl<'a> Op<'a> {
    pub(super) fn new(verb: &'static str, key: &'a str) -> Self {
        Self { verb, key, ..Self::default() }
    }

    pub(super) fn of(mut self, session: &'a str) -> Self {
        self.session = Some(session);
        self
    }

    pub(super) fn at(mut self, index: u64) -> Self {
        self.index = Some(index);
        self
    }

    pub(super) fn with(mut self, value: &str, flags: u64) -> Self {
        (self.value, self.flags) = (Some(BASE64.encode(value)), Some(flags));
        self
    }
}

/// How a transaction ended.
#[derive(Debug)]
pub(super) enum Txn {
    /// All of it was done: one entry for each operation that tells one.
    Done(Vec<Entry>),
    /// None of it was done.
    Conflict(Vec<TxnError>),
}

/// Why an operation kept its transaction from being done.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TxnError {
    pub(super) op_index: usize,
    pub(super) what: String,
}

/// A session, as Consul tells it.
#[derive(Deserialize)]
struct Named {
    #[serde(rename = "ID")]
    id: String,
}

impl Api {
    /// Does all of this or none of it, in one round trip.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn txn(&self, ops: &[Op<'_>], how: (Effect, Duration)) -> Result<Txn> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Told {
            results: Option<Vec<BTreeMap<String, Option<Entry>>>>,
            errors: Option<Vec<TxnError>>,
        }
        let ops: Vec<_> = ops.iter().map(|op| BTreeMap::from([("KV", op)])).collect();
        let body = serde_json::to_string(&ops)
            .map_err(|error| Error::invalid("the transaction cannot be written").caused_by(error))?;
        // A reading transaction asks the leader, who makes sure that he is one still.
        let consistent = [("consistent", "")];
        let query = if how.0 == Effect::Reads { &consistent[..] } else { &[] };
        let answer = self.call(Method::PUT, &["txn"], query, Some(body), how).await?;
        let told: Told = answer.json().map_err(|error| how.0.unread(error).on_store(&self.location))?;
        if answer.status == StatusCode::OK {
            let entries = told.results.unwrap_or_default();
            return Ok(Txn::Done(
                entries.into_iter().filter_map(|mut one| one.remove("KV").flatten()).collect(),
            ));
        }
        let errors = told.errors.unwrap_or_default();
        if answer.status != StatusCode::CONFLICT || errors.is_empty() {
            let what = format!("Consul answered {}: {}", answer.status.as_u16(), answer.text());
            return Err(how.0.unread(Error::new(ErrorKind::Rejected, what)).on_store(&self.location));
        }
        if let Some(error) = errors.iter().find(|error| Refusal::is_permission(&error.what)) {
            return Err(Refusal::of_right(&error.what, "key").on_store(&self.location));
        }
        Ok(Txn::Conflict(errors))
    }

    /// The entries of these keys, as the leader has them now. Of what is not there, and then only, it is asked twice. One that
    /// is there and may not be read is an error of its own: Consul leaves it out, and says so of none that is absent.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn entries(
        &self,
        keys: &[&str],
        within: Duration,
    ) -> Result<Vec<Result<Option<Entry>>>> {
        let mut there: Vec<bool> = vec![true; keys.len()];
        // Each time at least one more is known to be absent.
        for _ in 0..=keys.len() {
            let asked: Vec<usize> = (0..keys.len()).filter(|at| there[*at]).collect();
            if asked.is_empty() {
                break;
            }
            let ops: Vec<_> = asked.iter().map(|at| Op::new("get", keys[*at])).collect();
            match self.txn(&ops, (Effect::Reads, within)).await? {
                Txn::Done(entries) => {
                    let found: BTreeMap<String, Entry> =
                        entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
                    let told = |(key, is_there): (&&str, bool)| match found.get(*key) {
                        None if is_there => Err(self.hidden(key)),
                        entry => Ok(entry.cloned()),
                    };
                    return Ok(keys.iter().zip(there).map(told).collect());
                }
                Txn::Conflict(errors) => {
                    let missing: Vec<usize> =
                        errors.iter().filter_map(|error| asked.get(error.op_index).copied()).collect();
                    if missing.is_empty() {
                        let what = "a read was refused without a reason";
                        return Err(Error::new(ErrorKind::Rejected, what).on_store(&self.location));
                    }
                    for at in missing {
                        there[at] = false;
                    }
                }
            }
        }
        Ok(keys.iter().map(|_| Ok(None)).collect())
    }

    /// The keys that begin with `beginning`, by a transaction, which has their values come too.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn tree(&self, beginning: &str, within: Duration) -> Result<Vec<String>> {
        match self.txn(&[Op::new("get-tree", beginning)], (Effect::Reads, within)).await? {
            Txn::Done(entries) => Ok(entries.into_iter().map(|entry| entry.key).collect()),
            Txn::Conflict(errors) => {
                let why = errors.into_iter().map(|error| error.what).collect::<Vec<_>>().join("; ");
                Err(Error::new(ErrorKind::Rejected, format!("Consul lists no keys: {why}"))
                    .on_store(&self.location))
            }
        }
    }

    fn hidden(&self, key: &str) -> Error {
        Refusal::of_right(&format!("the key {key} is there and is not shown"), "key").on_store(&self.location)
    }

    /// The entry of a key, as the leader has it now.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn entry(&self, key: &str, within: Duration) -> Result<Option<Entry>> {
        self.entries(&[key], within).await?.pop().unwrap_or(Ok(None))
    }

    /// Makes a session that ends when it is not renewed, and for no other reason: no health check is tied to it.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn create_session(
        &self,
        ttl: Duration,
        lock_delay: Duration,
        within: Duration,
    ) -> Result<String> {
        let place = self.place(within).await?;
        self.create_session_from(place, ttl, lock_delay, within).await
    }

    /// The same, its turn having come.
    pub(super) async fn create_session_from(
        &self,
        place: OwnedSemaphorePermit,
        ttl: Duration,
        lock_delay: Duration,
        within: Duration,
    ) -> Result<String> {
        // A check that fails would end the session within its TTL, and with it locks that their holders still trust.
        let body = serde_json::json!({
            "Name": "leasehold", "TTL": millis(ttl), "LockDelay": millis(lock_delay), "Behavior": "delete",
            "Checks": [], "NodeChecks": [],
        });
        let how = (Effect::Writes, within);
        let (path, body) = (["session", "create"], Some(body.to_string()));
        let answer = self.call_from(place, Method::PUT, &path, &[], body, how).await?;
        answer.json::<Named>().map(|made| made.id).map_err(|error| error.on_store(&self.location))
    }

    /// Gives a session its whole TTL again; false if it has ended.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn renew_session(&self, id: &str, within: Duration) -> Result<bool> {
        let how = (Effect::Writes, within);
        let answer = self.call(Method::PUT, &["session", "renew", id], &[], None, how).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(false);
        }
        let told: Vec<Named> = answer.json().map_err(|error| how.0.unread(error).on_store(&self.location))?;
        if told.iter().any(|session| session.id == id) {
            return Ok(true);
        }
        let what = "Consul told of another session than was to be renewed";
        Err(Error::new(ErrorKind::Unknown, what).on_store(&self.location))
    }

    /// Ends a session: nothing can be locked with it any more.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub(super) async fn destroy_session(&self, id: &str, within: Duration) -> Result<()> {
        let how = (Effect::Writes, within);
        self.call(Method::PUT, &["session", "destroy", id], &[], None, how).await.map(drop)
    }
}

fn millis(span: Duration) -> String {
    format!("{}ms", span.as_millis())
}
