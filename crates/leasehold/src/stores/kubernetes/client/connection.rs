//! The HTTP client for one API server.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use reqwest::header::HeaderValue;
use reqwest::{Method, redirect, retry};
use serde_json::Value as Json;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::config::KubernetesConfig;
use super::error::{status_error, timed_out, transport_error};
use super::spares::{IDLE_TIMEOUT, Spares};
use crate::clock::task::{Cancelled, locked, spawn_on};
use crate::clock::{self, Instant, host};
use crate::store::connect::dial::Staggered;
use crate::store::connect::health::Health;
use crate::store::connect::tls;
use crate::stores::common::http::{Connections, Pool, Token};
use crate::stores::kubernetes::format::time::ServerTime;
use crate::types::{Error, ErrorKind, Escaped, Result};

/// The limit on concurrent requests in each [`Lane`].
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// How many connections a starting client tries. Behind a Service, each goes to a random server.
const MAX_FIRST_CONNECTIONS: u32 = 8;
const MAX_REPLY_BYTES: usize = 64 << 20;
/// How often the token is read again, as in client-go. The kubelet replaces it minutes before it expires.
const TOKEN_REFRESH: Duration = Duration::from_secs(60);
const MIN_THROTTLE: Duration = Duration::from_millis(100);
const DEFAULT_THROTTLE: Duration = Duration::from_secs(1);
const MAX_THROTTLE: Duration = Duration::from_secs(32);

/// Each kind of request has limits of its own, so that the others never delay it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Renewals,
    /// The other requests about one lock.
    Claims,
    /// Watches and listings, which a server that fills its cache throttles while it serves the rest.
    Others,
}

#[derive(Debug)]
struct Limits {
    permits: Semaphore,
    /// Until when the server wants no requests.
    throttled_until: Mutex<Instant>,
}

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// With the query.
    pub(crate) path: String,
    pub(crate) body: Option<Json>,
    pub(crate) lane: Lane,
    pub(crate) timeout: Duration,
    /// A connection outside the pool. Its failures say nothing about the pool's, and its lane's queue is skipped.
    pub(crate) via: Option<Connections>,
}

impl Request {
    /// The kind of error if it was sent, and got no reply.
    fn unanswered(&self) -> ErrorKind {
        if self.method == Method::GET { ErrorKind::Unavailable } else { ErrorKind::Unknown }
    }
}

/// What became of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    NoSuchLease,
    /// The Lease is not the one that the write was based on.
    Conflict,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) outcome: Outcome,
    pub(crate) body: Json,
    pub(crate) time: ServerTime,
}

/// A response whose body is still to be read.
#[derive(Debug)]
pub(crate) struct Response {
    status: u16,
    sent: Instant,
    time: Option<ServerTime>,
    retry_after: Option<Duration>,
    body: Body,
}

#[derive(Debug)]
enum Body {
    Stream(reqwest::Response),
    Simulated(Option<Vec<u8>>),
}

impl Response {
    fn new(status: u16, sent: Instant, [date, retry_after]: [Option<String>; 2], body: Body) -> Self {
        let date =
            date.and_then(|text| httpdate::parse_http_date(&text).ok()?.duration_since(UNIX_EPOCH).ok());
        let time = date.map(|date| ServerTime { date, sent, received: clock::now() });
        let retry_after = retry_after.and_then(|text| text.parse().ok()).map(Duration::from_secs);
        Self { status, sent, time, retry_after, body }
    }

    /// Appends the next part of the body. Returns false at its end.
    pub(crate) async fn read(&mut self, into: &mut Vec<u8>, unanswered: ErrorKind) -> Result<bool> {
        let has_more = match &mut self.body {
            Body::Stream(response) => {
                let chunk = response.chunk().await.map_err(|error| transport_error(unanswered, error))?;
                chunk.map(|chunk| into.extend_from_slice(&chunk))
            }
            Body::Simulated(body) => body.take().map(|body| into.extend(body)),
        };
        if into.len() > MAX_REPLY_BYTES {
            return Err(Error::new(unanswered, "the reply is longer than 64 MiB"));
        }
        Ok(has_more.is_some())
    }
}

/// A client for the Leases of one namespace. Its futures must run on [`runtime`](Self::runtime).
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) pool: Pool,
    /// The connection on which slow renewals take turns to try again.
    pub(crate) detour: tokio::sync::Mutex<Option<Connections>>,
    spares: Spares,
    base: String,
    token: Arc<Token>,
    token_read_at: Mutex<Instant>,
    lanes: [Limits; 3],
    pub(crate) namespace: String,
    pub(crate) runtime: Handle,
    pub(crate) location: Arc<str>,
    pub(crate) timeout: Duration,
}

impl Client {
    /// Creates a client without sending anything.
    pub(crate) async fn new(config: &KubernetesConfig, runtime: Handle) -> Result<Self> {
        let timeout = config.timeout;
        let connect_timeout = config.connect_timeout.unwrap_or_default().max(timeout);
        config.login.check_regular_files()?;
        let token = Token::fetch(config.login.clone(), runtime.clone(), connect_timeout).await?;
        if token.current().is_some() && !config.can_keep_a_secret() {
            return Err(Error::invalid("the token would cross the network without TLS")
                .advise("write kubernetes://, or leave the token out for kubectl proxy"));
        }
        // Needed even without TLS, or reqwest loads the system certificates and fails if there are none.
        let tls = if config.is_tls { tls::config(&config.tls, &[b"http/1.1"]) } else { tls::unused() }?;
        // A proxy from the environment or a redirect could leak the token.
        let pool = Pool::new(Health::new(config.location(), timeout, connect_timeout), move |lookups| {
            clock::net::http_client()
                .dns_resolver(lookups)
                .no_proxy()
                .redirect(redirect::Policy::none())
                .retry(retry::never())
                .http1_only()
                .user_agent(concat!("leasehold/", env!("CARGO_PKG_VERSION")))
                .connect_timeout(connect_timeout)
                .pool_idle_timeout(IDLE_TIMEOUT)
                .tls_backend_preconfigured(tls.clone())
        })?;
        let limits = |()| Limits {
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            throttled_until: Mutex::new(clock::now()),
        };
        Ok(Self {
            pool,
            detour: tokio::sync::Mutex::default(),
            spares: Spares::new(config.connect_timeout),
            base: format!("{}://{}", if config.is_tls { "https" } else { "http" }, config.server),
            token: Arc::new(token),
            token_read_at: Mutex::new(clock::now()),
            lanes: [(); 3].map(limits),
            namespace: config.namespace.clone(),
            runtime,
            location: config.location(),
            timeout,
        })
    }

    /// Runs `work` on the runtime, so that a caller that is not polled holds up nobody. Dropping this cancels it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let output = spawn_on(&self.runtime, work).await;
        let output =
            output.unwrap_or_else(|Cancelled| Err(Error::unknown("the store's runtime has shut down")));
        output.map_err(|error| error.on_store(&self.location))
    }

    /// The path of the Leases, followed by `rest`.
    pub(crate) fn leases(&self, rest: &str) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases{rest}", self.namespace)
    }

    /// A request with the default limits.
    pub(crate) fn request(&self, method: Method, path: String, body: Option<Json>) -> Request {
        Request { method, path, body, lane: Lane::Others, timeout: self.timeout, via: None }
    }

    pub(crate) async fn get(&self, path: String) -> Result<Reply> {
        self.call(&self.request(Method::GET, path, None)).await
    }

    /// Like [`get`](Self::get), but tries further connections meanwhile, and keeps the first that gets an answer.
    pub(crate) async fn get_from_any_server(&self, path: &str) -> Result<Reply> {
        let deadline = clock::now().plus(self.timeout);
        let mut attempts: Vec<BoxFuture<'_, Result<Reply>>> = vec![Box::pin(self.get(path.into()))];
        for _ in 1..MAX_FIRST_CONNECTIONS {
            attempts.push(Box::pin(async move {
                let fresh = self.pool.separate()?;
                let request =
                    Request { via: Some(fresh.clone()), ..self.request(Method::GET, path.into(), None) };
                self.complete(&request, deadline).await.inspect(|_| self.pool.adopt(fresh))
            }));
        }
        let mut attempts = Staggered::with_head_start(attempts, self.timeout / MAX_FIRST_CONNECTIONS);
        let mut failure = None;
        while let Some(outcome) = attempts.next().await {
            match outcome {
                Err(error) if error.is_transient() => failure = failure.or(Some(error)),
                outcome => return outcome,
            }
        }
        Err(failure.unwrap_or_else(|| timed_out(ErrorKind::Unavailable)))
    }

    /// Sends a request and reads the reply.
    ///
    /// # Errors
    /// `Unavailable` if the request had no effect, `Unknown` if it may have had one, `Rejected` if the server
    /// rejected it.
    pub(crate) async fn call(&self, request: &Request) -> Result<Reply> {
        let deadline = clock::now().plus(request.timeout);
        if request.via.is_some() {
            return self.complete(request, deadline).await;
        }
        let permit = clock::timeout_at(deadline, self.lanes[request.lane as usize].permits.acquire()).await;
        let _permit = permit.ok_or_else(|| {
            Error::unavailable("too many requests are waiting for the server").without_reply()
        })?;
        // A renewal that gets no reply must leave time for another.
        let most = if request.lane == Lane::Renewals { request.timeout } else { Duration::MAX };
        self.complete(request, deadline.plus(self.spares.take().min(most))).await
    }

    async fn complete(&self, request: &Request, deadline: Instant) -> Result<Reply> {
        let (mut response, unanswered) = (self.send(request, deadline).await?, request.unanswered());
        let mut body = read_json(&mut response, deadline, unanswered).await;
        if request.via.is_none() {
            body = self.unless_dead(response.sent, body).inspect(|_| self.spares.put_back());
        }
        let body = body?;
        let outcome = match response.status {
            200..=202 if body.is_object() => Outcome::Done,
            404 if body["details"]["kind"] == "leases" => Outcome::NoSuchLease,
            409 if body["kind"] == "Status" => Outcome::Conflict,
            status => return Err(self.unexpected(status, &body, unanswered)),
        };
        if let Some(via) = &request.via {
            self.pool.has_answered(via);
        }
        let time = response.time.ok_or_else(|| {
            Error::new(unanswered, "the reply has no Date header, which tells when a lease ends")
                .advise("does a proxy remove it?")
        })?;
        Ok(Reply { outcome, body, time })
    }

    /// Gives up the connections after the detour has overtaken a renewal, unless that may only have been queued.
    pub(crate) fn overtaken(&self, sent: Instant) {
        if self.lanes[Lane::Renewals as usize].permits.available_permits() > 0 {
            self.spares.forget();
            self.pool.give_up(sent);
        }
    }

    /// Starts a watch.
    pub(crate) async fn stream(&self, path: String) -> Result<Response> {
        let deadline = clock::now().plus(self.timeout).plus(self.spares.take());
        let mut response = self.send(&self.request(Method::GET, path, None), deadline).await?;
        if response.status == 200 {
            return Ok(response);
        }
        let body = read_json(&mut response, deadline, ErrorKind::Unavailable).await?;
        Err(self.unexpected(response.status, &body, ErrorKind::Unavailable))
    }

    fn unexpected(&self, status: u16, body: &Json, unanswered: ErrorKind) -> Error {
        let message = body["message"].as_str().or(body.as_str()).unwrap_or_default().trim();
        let message = Escaped(&message.as_bytes()[..message.len().min(600)]).to_string();
        status_error(status, &message, &self.namespace, unanswered)
    }

    /// Repeats a request that is turned away before it has any effect.
    async fn send(&self, request: &Request, deadline: Instant) -> Result<Response> {
        let throttled_until = &self.lanes[request.lane as usize].throttled_until;
        let mut denials = 0;
        loop {
            let resume_at = *locked(throttled_until);
            if resume_at >= deadline {
                return Err(Error::unavailable("the API server is throttling requests (429)")
                    .advise("give this service account a FlowSchema: see \"Kubernetes\" in the manual"));
            }
            if resume_at > clock::now() {
                clock::sleep_until(resume_at).await;
            }
            let token = self.token();
            let response = self.exchange(request, token.as_ref(), deadline).await?;
            match response.status {
                429 => {
                    // A renewal cannot wait for long.
                    let limit = if request.lane == Lane::Renewals { DEFAULT_THROTTLE } else { MAX_THROTTLE };
                    let pause = response.retry_after.unwrap_or(DEFAULT_THROTTLE).clamp(MIN_THROTTLE, limit);
                    let until = clock::now().plus(pause).plus(clock::jitter(MIN_THROTTLE));
                    let mut known = locked(throttled_until);
                    *known = until.max(*known);
                }
                // The server may have restarted again since the last look at its readiness.
                401 | 403 if denials == 0 || denials == 1 && response.status == 403 => {
                    denials += 1;
                    self.recover(request, response.status, token, deadline).await?;
                }
                _ => return Ok(response),
            }
        }
    }

    /// Rules out the passing causes of a denial: a rotated token, and a server that is still loading its roles.
    async fn recover(
        &self,
        denied: &Request,
        status: u16,
        token: Option<HeaderValue>,
        deadline: Instant,
    ) -> Result<()> {
        if status == 401 {
            let fetched = clock::timeout_at(deadline, self.token.clone().replace(token)).await;
            fetched.ok_or_else(|| Error::unavailable("timed out fetching a new token"))??;
        }
        let probe = Request { via: denied.via.clone(), ..self.request(Method::GET, "/readyz".into(), None) };
        match self.exchange(&probe, self.token.current().as_ref(), deadline).await?.status {
            // Everybody may read it, once the roles are loaded.
            403 | 500.. => {
                Err(Error::unavailable(format!("the API server denies access ({status}), and is not ready")))
            }
            _ => Ok(()),
        }
    }

    fn token(&self) -> Option<HeaderValue> {
        let (now, mut read_at) = (clock::now(), locked(&self.token_read_at));
        if now.since(*read_at) >= TOKEN_REFRESH && self.token.can_change() {
            *read_at = now;
            self.token.refresh();
        }
        self.token.current()
    }

    async fn exchange(
        &self,
        request: &Request,
        token: Option<&HeaderValue>,
        deadline: Instant,
    ) -> Result<Response> {
        let sent = clock::now();
        let ended = self.pool.observe(deadline);
        let reply = clock::timeout_at(deadline, self.transmit(request, token)).await;
        let reply = reply.unwrap_or_else(|| Err(timed_out(request.unanswered())));
        let reply = reply.map_err(|error| self.pool.health.vouch(self.pool.lookups.explain(error)));
        if request.via.is_some() && reply.is_err() {
            return reply;
        }
        ended(reply.as_ref().err());
        self.unless_dead(sent, reply)
    }

    /// Gives up the connections if a request got no reply.
    fn unless_dead<T>(&self, sent: Instant, reply: Result<T>) -> Result<T> {
        if reply.is_err() {
            self.spares.forget();
        }
        if reply.as_ref().is_err_and(Error::is_unanswered) {
            self.pool.give_up(sent);
        }
        reply
    }

    async fn transmit(&self, request: &Request, token: Option<&HeaderValue>) -> Result<Response> {
        const HEADERS: [&str; 2] = ["date", "retry-after"];
        let (url, unanswered) = (format!("{}{}", self.base, request.path), request.unanswered());
        let body = request.body.as_ref().map_or_default(Json::to_string);
        let sent = clock::now();
        let Connections { client, since, .. } =
            request.via.clone().unwrap_or_else(|| self.pool.connections());
        let simulated =
            host::current().map(|host| host.http(since, request.method.as_str(), &url, body.as_bytes()));
        if let Some(simulated) = simulated {
            let reply = simulated.await.map_err(|error| {
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    return Error::unavailable(error.to_string());
                }
                Error::new(unanswered, error.to_string()).without_reply()
            })?;
            let header = |name| reply.headers.iter().find(|it| it.0 == name).map(|it| it.1.clone());
            return Ok(Response::new(
                reply.status,
                sent,
                HEADERS.map(header),
                Body::Simulated(Some(reply.body)),
            ));
        }
        let mut builder = client.request(request.method.clone(), url).header("accept", "application/json");
        if let Some(token) = token {
            builder = builder.bearer_auth(String::from_utf8_lossy(token.as_bytes()));
        }
        if request.body.is_some() {
            builder = builder.header("content-type", "application/json").body(body);
        }
        let response = builder.send().await.map_err(|error| transport_error(unanswered, error))?;
        let header = |name| Some(response.headers().get(name)?.to_str().ok()?.to_owned());
        Ok(Response::new(response.status().as_u16(), sent, HEADERS.map(header), Body::Stream(response)))
    }
}

/// Reads the whole body. One that is not JSON becomes a string.
async fn read_json(response: &mut Response, deadline: Instant, unanswered: ErrorKind) -> Result<Json> {
    let mut bytes = Vec::new();
    loop {
        let has_more = clock::timeout_at(deadline, response.read(&mut bytes, unanswered)).await;
        if !has_more.ok_or_else(|| timed_out(unanswered))?? {
            return Ok(
                serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into())
            );
        }
    }
}
