//! The client for Consul's HTTP API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Client, Method, Request, StatusCode, redirect, retry};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;

use super::config::ConsulConfig;
use super::error::{Effect, Refusal, failed, is_over_limit, refused};
use super::limiter::Line;
use super::messages::{Entry, Op, Txn, TxnError};
use super::throttle::Throttle;
use crate::clock::{self, task};
use crate::store::address::login_variable;
use crate::store::tls;
use crate::types::{Error, ErrorKind, Escaped, Result};

/// The limit on concurrent acquire and inspect requests. By default an agent accepts 200 connections per
/// address, which several processes may share.
const AT_A_TIME: usize = 24;
/// Renewals have a separate limit, so that acquire requests never delay them.
pub(super) const KEEPING: usize = 24;
/// So do releases, which acquire requests are waiting for.
pub(super) const GIVING_BACK: usize = 12;
const MOST_BODY: usize = 32 << 20;
/// The largest transaction that every Consul version accepts.
pub(super) const TXN_OPS: usize = 64;

/// A client for one agent.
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

/// An HTTP response. 404 and 409 are regular replies, not errors.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    /// `X-Consul-Index`, or 0 if absent. Consul sends a non-zero index with every read.
    pub(super) index: u64,
    body: Vec<u8>,
}

impl Answer {
    /// Parses the body, and fails with `Rejected` if it is not the expected JSON.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.body).map_err(|error| {
            let shown = Escaped(&self.body[..self.body.len().min(80)]).to_string();
            let what = format!("the answer is none of Consul's: {shown}");
            Error::new(ErrorKind::Rejected, what).caused_by(error).advise("is this a Consul agent?")
        })
    }

    /// Whether a 404 comes from Consul, for a missing key or session. A load balancer that temporarily has no
    /// backend may also return 404.
    fn is_consuls_own(&self) -> bool {
        let text = self.text();
        self.index > 0 || (text.starts_with("Session id '") && text.ends_with("' not found"))
    }

    /// Whether the agent rejected the key in the URL path. Consul 1.8 rejects some printable characters
    /// (400), and newer versions reject many (500). Transactions accept any key in every version.
    pub(super) fn refuses_path(&self) -> bool {
        let is_named = || self.text().to_ascii_lowercase().contains("invalid key name");
        self.status == StatusCode::BAD_REQUEST || (self.status.is_server_error() && is_named())
    }

    pub(super) fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.body[..self.body.len().min(400)]);
        Escaped(text.trim().as_bytes()).to_string()
    }
}

impl Api {
    /// Creates a client without sending anything.
    ///
    /// # Errors
    /// `Invalid` if a file cannot be read or contains no certificate.
    pub(super) fn new(config: &ConsulConfig, runtime: Handle) -> Result<Self> {
        let mut headers = HeaderMap::new();
        if let Some(token) = config.token(login_variable) {
            let mut value = HeaderValue::from_str(token.expose())
                .map_err(|_| Error::invalid("the ACL token has characters that no token has"))?;
            value.set_sensitive(true);
            headers.insert("x-consul-token", value);
        }
        // A proxy from the environment or a redirect could leak the token. Only the caller knows whether a
        // retry is safe.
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
        // Needed even without TLS, or reqwest loads the system certificates and fails if there are none.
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

    /// A client for the same agent with a separate concurrency limit.
    pub(super) fn beside(&self, at_a_time: usize) -> Self {
        Self { line: Line::new(at_a_time), ..self.clone() }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// The timeout of a request, from when it is sent. One that concerns a lease gets at most a third of its
    /// TTL.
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

    /// Sends a request. If the future is dropped, the request finishes in the background so that its
    /// connection can be reused. A rejected key path is returned as a reply.
    ///
    /// # Errors
    /// `Unavailable` if the request had no effect, `Unknown` if it may have had one, `Rejected` if the server
    /// rejected it.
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

    /// Waits for a permit to send a request. The wait does not count towards the request's timeout.
    ///
    /// # Errors
    /// `Unavailable` if no other request gets a reply within that timeout.
    pub(super) async fn place(&self, within: Duration) -> Result<OwnedSemaphorePermit> {
        let none = || {
            let what = "the requests that are under way are not answered, and no other can be sent";
            Error::new(ErrorKind::Unavailable, what).on_store(&self.location)
        };
        self.line.turn(within).await.ok_or_else(none)
    }

    /// Awaits the result of another request, timing out like [`place`](Self::place).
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

    /// Sends a read, usually a blocking query. Unlike [`call`](Self::call), it needs no permit and is
    /// cancelled on drop.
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
            // Reported as an HTTP status, so that it is classified like any other.
            let body = b"the answer is longer than 32 MiB".to_vec();
            return Ok(Answer { status: StatusCode::PAYLOAD_TOO_LARGE, index, body });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Answer { status, index, body })
}

#[derive(Deserialize)]
struct Named {
    #[serde(rename = "ID")]
    id: String,
}

impl Api {
    /// Applies `ops` atomically, in one round trip.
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
        // A consistent read makes the leader verify that it is still the leader.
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

    /// Reads keys from the leader. A missing key fails the transaction, which is then repeated without it.
    /// Consul silently omits a key that exists but that the token may not read; such a key yields an error.
    pub(super) async fn entries(
        &self,
        keys: &[&str],
        within: Duration,
    ) -> Result<Vec<Result<Option<Entry>>>> {
        let mut there: Vec<bool> = vec![true; keys.len()];
        // Each retry excludes at least one more missing key.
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

    /// Lists the keys that start with `beginning` through a transaction, which also transfers their values.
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

    /// Reads one key from the leader.
    pub(super) async fn entry(&self, key: &str, within: Duration) -> Result<Option<Entry>> {
        self.entries(&[key], within).await?.pop().unwrap_or(Ok(None))
    }

    /// Creates a session without health checks.
    pub(super) async fn create_session(
        &self,
        ttl: Duration,
        lock_delay: Duration,
        within: Duration,
    ) -> Result<String> {
        let place = self.place(within).await?;
        self.create_session_from(place, ttl, lock_delay, within).await
    }

    pub(super) async fn create_session_from(
        &self,
        place: OwnedSemaphorePermit,
        ttl: Duration,
        lock_delay: Duration,
        within: Duration,
    ) -> Result<String> {
        // A failing check would invalidate the session early, while holders still rely on its locks.
        let body = serde_json::json!({
            "Name": "leasehold", "TTL": millis(ttl), "LockDelay": millis(lock_delay), "Behavior": "delete",
            "Checks": [], "NodeChecks": [],
        });
        let how = (Effect::Writes, within);
        let (path, body) = (["session", "create"], Some(body.to_string()));
        let answer = self.call_from(place, Method::PUT, &path, &[], body, how).await?;
        answer.json::<Named>().map(|made| made.id).map_err(|error| error.on_store(&self.location))
    }

    /// Restores a session's full TTL. Returns false if the session no longer exists.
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

    pub(super) async fn destroy_session(&self, id: &str, within: Duration) -> Result<()> {
        let how = (Effect::Writes, within);
        self.call(Method::PUT, &["session", "destroy", id], &[], None, how).await.map(drop)
    }
}

fn millis(span: Duration) -> String {
    format!("{}ms", span.as_millis())
}
