//! OpenTelemetry traces, exported only if the standard environment variables request them.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{env, thread};

use leasehold::observe::TARGET;
use leasehold::store::Name;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry::{Context, Key};
use opentelemetry_otlp::{
    OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, RetryPolicy, SpanExporter, WithHttpConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter as Export};
use reqwest::blocking::Client;
use tracing::field::Empty;
use tracing::{Instrument as _, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;

use crate::lock::reporter::Reporter;
use crate::output::text::{self, escaped};
use crate::parse;

/// How long to wait for the collector on exit, after the locks are released.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces [`FLUSH_TIMEOUT`]. The standard timeouts do not, because they are usually set for long-lived services.
const FLUSH_VARIABLE: &str = "LEASEHOLD_TRACES_FLUSH_TIMEOUT";
/// Few and quick retries, so that an unreachable collector does not delay the exit.
const RETRIES: usize = 2;
const RETRY_AFTER: Duration = Duration::from_millis(50);
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
const TIMEOUTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"];
const COMPRESSIONS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", "OTEL_EXPORTER_OTLP_COMPRESSION"];

#[derive(Debug, Default)]
pub(crate) struct Traces {
    active: Option<Active>,
}

#[derive(Debug)]
struct Active {
    provider: SdkTracerProvider,
    /// Covers the whole `run` or `hold`, and is the parent of the library's spans.
    span: Span,
    /// The last export error.
    failure: Arc<Mutex<Option<String>>>,
    /// Limits warnings to one per run.
    has_warned: bool,
    flush_timeout: Duration,
}

impl Traces {
    /// Starts tracing if the environment requests it. Call this before connecting to the store.
    pub(crate) fn start(command: &'static str, names: &[Name], reporter: &Reporter) -> Self {
        if !is_enabled() {
            return Self::default();
        }
        let result = check_supported().and_then(|()| Ok((flush_timeout()?, exporter()?)));
        let (flush_timeout, exporter) = match result {
            Ok(settings) => settings,
            Err(why) => {
                reporter.note(&format!("traces are not sent: {why}"));
                return Self::default();
            }
        };
        let compression = first_set(&COMPRESSIONS).filter(|(_, value)| !value.eq_ignore_ascii_case("none"));
        if let Some((name, value)) = &compression {
            reporter.note(&format!("traces are sent uncompressed: {name} asks for {}", escaped(value)));
        }
        let failure = Arc::default();
        let tracking = TrackingExporter { exporter, failure: Arc::clone(&failure) };
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(tracking).with_resource(resource()).build();
        let layer = tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("leasehold"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false);
        let subscriber = tracing_subscriber::registry().with(target_filter()).with(layer);
        if tracing::subscriber::set_global_default(subscriber).is_err() {
            return Self::default();
        }
        let span = tracing::info_span!(
            target: TARGET,
            "leasehold",
            otel.name = format!("leasehold {command}"),
            otel.status_code = Empty,
            lock = text::names(names),
            exit_code = Empty,
        );
        // Cannot fail: the layer is installed and the span has not been entered.
        let _ = span.set_parent(parent_context());
        let has_warned = compression.is_some();
        Self { active: Some(Active { provider, span, failure, has_warned, flush_timeout }) }
    }

    /// Runs `work` inside the root span.
    pub(crate) async fn within<T>(&self, work: impl Future<Output = T>) -> T {
        let span = self.active.as_ref().map_or_else(Span::none, |active| active.span.clone());
        work.instrument(span).await
    }

    /// Records the exit code and flushes, waiting at most the flush timeout.
    pub(crate) fn end(self, code: u8, reporter: &Reporter) {
        let Some(Active { provider, span, failure, has_warned, flush_timeout }) = self.active else { return };
        span.record("exit_code", i64::from(code));
        if code != 0 {
            span.record("otel.status_code", "error");
        }
        drop(span);
        let (sender, receiver) = channel();
        // On a separate thread, because shutting down the exporter can block past the timeout.
        let closing = move || drop(sender.send(provider.shutdown_with_timeout(flush_timeout)));
        let is_closing = thread::Builder::new().name("leasehold-traces".into()).spawn(closing).is_ok();
        let is_done = is_closing && receiver.recv_timeout(flush_timeout).is_ok_and(|sent| sent.is_ok());
        let failure = failure.lock().unwrap_or_else(PoisonError::into_inner).take();
        let late = || format!("the collector did not accept them within {flush_timeout:?}");
        let why = failure.or_else(|| (!is_done).then(late));
        if let Some(why) = why.filter(|_| !has_warned) {
            reporter.note(&format!("some traces were not delivered: {why}"));
        }
    }
}

/// Filters out the logs of stores and other crates.
fn target_filter<S>() -> impl Layer<S>
where
    S: tracing::Subscriber,
{
    filter_fn(|metadata| metadata.target() == TARGET).with_max_level_hint(LevelFilter::DEBUG)
}

/// The name and value of the first non-empty variable.
fn first_set(names: &[&'static str]) -> Option<(&'static str, String)> {
    let value = |name: &&'static str| {
        let value = env::var_os(name).filter(|value| !value.is_empty())?;
        Some((*name, value.to_string_lossy().into_owned()))
    };
    names.iter().find_map(value)
}

fn is_enabled() -> bool {
    let is_disabled =
        first_set(&["OTEL_SDK_DISABLED"]).is_some_and(|(_, value)| value.eq_ignore_ascii_case("true"));
    let is_none = first_set(&["OTEL_TRACES_EXPORTER"]).is_some_and(|(_, value)| value.trim() == "none");
    !is_disabled && !is_none && first_set(&ENDPOINTS).is_some()
}

/// Checks that the requested export is supported. Errors omit the URL, which may contain a password.
fn check_supported() -> Result<(), String> {
    let Some((name, url)) = first_set(&ENDPOINTS) else { return Ok(()) };
    let scheme = url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    if !matches!(scheme.as_deref(), Some("http" | "https")) {
        return Err(format!("{name} is not a URL that begins with http:// or https://"));
    }
    for (names, supported) in [(&PROTOCOLS[..], "http/protobuf"), (&["OTEL_TRACES_EXPORTER"], "otlp")] {
        let other = first_set(names)
            .filter(|(_, value)| !value.split(',').any(|one| one.trim().eq_ignore_ascii_case(supported)));
        if let Some((name, value)) = other {
            return Err(format!("{name} asks for {}, but only {supported} is supported", escaped(&value)));
        }
    }
    Ok(())
}

fn flush_timeout() -> Result<Duration, String> {
    let Some((name, value)) = first_set(&[FLUSH_VARIABLE]) else { return Ok(FLUSH_TIMEOUT) };
    parse::duration(&value).map_err(|why| format!("{name}: {why}"))
}

fn exporter() -> Result<SpanExporter, String> {
    let retries = RetryPolicy::default()
        .with_max_retries(RETRIES)
        .with_initial_delay(RETRY_AFTER)
        .with_max_jitter(RETRY_AFTER);
    // The original error may contain the URL.
    let unable = |_| format!("cannot create an exporter for {}", ENDPOINTS[1]);
    // A blocking client cannot be built on a runtime's thread.
    let building =
        thread::Builder::new().spawn(client).map_err(|error| format!("cannot start a thread: {error}"))?;
    let client = building.join().map_err(|_| "cannot create an HTTP client")??;
    SpanExporter::builder()
        .with_http()
        .with_http_client(client)
        .with_retry_policy(retries)
        .build()
        .map_err(unable)
}

/// Unlike the exporter's own client, this one needs the system's CA certificates only for `https://`.
fn client() -> Result<Client, String> {
    let millis = TIMEOUTS.iter().find_map(|name| env::var(name).ok()?.parse().ok());
    let timeout = millis.map_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Duration::from_millis);
    // Even `http://` can lead to TLS, through a proxy or a redirect.
    if let Ok(client) = Client::builder().timeout(timeout).build() {
        return Ok(client);
    }
    let plain = Client::builder().timeout(timeout).tls_certs_only([]).build();
    let plain = plain
        .map_err(|error| format!("cannot create an HTTP client: {}", error.source().unwrap_or(&error)))?;
    if first_set(&ENDPOINTS).is_some_and(|(_, url)| url.to_ascii_lowercase().starts_with("https:")) {
        return Err(
            "https:// needs CA certificates, and none were found; install them or set SSL_CERT_FILE".into()
        );
    }
    Ok(plain)
}

/// The resource from the environment. The service name defaults to `leasehold`.
fn resource() -> Resource {
    // Set explicitly, because the SDK would prefer the name in OTEL_RESOURCE_ATTRIBUTES.
    if let Some((_, name)) = first_set(&["OTEL_SERVICE_NAME"]) {
        return Resource::builder().with_service_name(name).build();
    }
    let resource = Resource::builder().build();
    let name = resource.get(&Key::from_static_str("service.name"));
    if name.is_some_and(|name| !name.as_str().starts_with("unknown_service")) {
        return resource;
    }
    Resource::builder().with_service_name("leasehold").build()
}

/// The parent span from the environment, if any.
fn parent_context() -> Context {
    let named = |name: &str| Some((name.to_ascii_lowercase(), env::var(name).ok()?));
    let carrier: HashMap<_, _> = ["TRACEPARENT", "TRACESTATE"].into_iter().filter_map(named).collect();
    TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier)
}

/// An exporter that remembers its last error.
#[derive(Debug)]
struct TrackingExporter {
    exporter: SpanExporter,
    failure: Arc<Mutex<Option<String>>>,
}

impl Export for TrackingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        if let Err(error) = &result {
            *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.to_string());
        }
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    #[test]
    fn logs_of_stores_and_other_crates_are_not_exported() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(target_filter()), || {
            assert!(enabled!(target: "leasehold", Level::WARN));
            assert!(enabled!(target: "leasehold", Level::DEBUG));
            assert!(!enabled!(target: "leasehold", Level::TRACE));
            assert!(!enabled!(target: "leasehold::stores::redis", Level::WARN));
            assert!(!enabled!(target: "h2", Level::ERROR));
        });
    }
}
