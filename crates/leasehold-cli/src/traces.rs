//! Traces of one `run` or `hold`, sent to a collector of OpenTelemetry where the standard environment asks for it. Nothing is
//! started otherwise. Whatever fails here is said in one line and changes nothing else.

use std::collections::HashMap;
use std::env;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use leasehold::Name;
use leasehold::observe::TARGET;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry::{Context, Key};
use opentelemetry_otlp::{RetryPolicy, SpanExporter, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter as Export};
use tracing::field::Empty;
use tracing::{Instrument as _, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;

use crate::plan::title;
use crate::status::Reporter;
use crate::view::escaped;

/// How long the end of a run waits for a collector, once the locks are released.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often sending is tried again, and after how long at first: a collector that is away is not waited for at the end.
const RETRIES: usize = 2;
const RETRY_AFTER: Duration = Duration::from_millis(50);

const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
const COMPRESSIONS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", "OTEL_EXPORTER_OTLP_COMPRESSION"];

/// What goes to a collector.
#[derive(Debug, Default)]
pub(crate) struct Traces {
    sending: Option<Sending>,
}

#[derive(Debug)]
struct Sending {
    provider: SdkTracerProvider,
    /// The whole `run` or `hold`: what the library tells stands below it.
    span: Span,
    /// Why spans were not delivered, if any were not.
    failure: Arc<Mutex<Option<String>>>,
    /// One line is enough.
    was_noted: bool,
}

impl Traces {
    /// Begins, if the environment asks for it, for `command` about `names`. Before the store is connected.
    pub(crate) fn start(command: &'static str, names: &[Name], reporter: &Reporter) -> Self {
        if !is_asked_for() {
            return Self::default();
        }
        let begun = offered().and_then(|()| exporter());
        let exporter = match begun {
            Ok(exporter) => exporter,
            Err(why) => {
                reporter.note(&format!("traces are not sent: {why}"));
                return Self::default();
            }
        };
        let unheeded = asked(&COMPRESSIONS).filter(|(_, value)| !value.eq_ignore_ascii_case("none"));
        if let Some((name, value)) = &unheeded {
            reporter.note(&format!("traces are sent uncompressed: {name} asks for {}", escaped(value)));
        }
        let failure = Arc::default();
        let watched = Watched { exporter, failure: Arc::clone(&failure) };
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(watched).with_resource(resource()).build();
        let layer = tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("leasehold"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false);
        let subscriber = tracing_subscriber::registry().with(ours()).with(layer);
        if tracing::subscriber::set_global_default(subscriber).is_err() {
            return Self::default();
        }
        let span = tracing::info_span!(
            target: TARGET,
            "leasehold",
            otel.name = format!("leasehold {command}"),
            otel.status_code = Empty,
            lock = title(names),
            exit_code = Empty,
        );
        // It cannot fail: the layer is there, and the span has not begun.
        let _ = span.set_parent(caller());
        Self { sending: Some(Sending { provider, span, failure, was_noted: unheeded.is_some() }) }
    }

    /// `work` within the span of all of it.
    pub(crate) async fn within<T>(&self, work: impl Future<Output = T>) -> T {
        let span = self.sending.as_ref().map_or_else(Span::none, |sending| sending.span.clone());
        work.instrument(span).await
    }

    /// Sends what is left, and waits [`PATIENCE`] for it at most: `code` is how it all ended.
    pub(crate) fn end(self, code: u8, reporter: &Reporter) {
        let Some(Sending { provider, span, failure, was_noted }) = self.sending else { return };
        span.record("exit_code", i64::from(code));
        if code != 0 {
            span.record("otel.status_code", "error");
        }
        drop(span);
        let (tell, told) = channel();
        // On a thread of its own: it goes on until the exporter is taken down, whatever that waits for.
        let closing = move || drop(tell.send(provider.shutdown_with_timeout(PATIENCE)));
        let is_closing = thread::Builder::new().name("leasehold-traces".into()).spawn(closing).is_ok();
        let is_done = is_closing && told.recv_timeout(PATIENCE).is_ok_and(|sent| sent.is_ok());
        let failure = failure.lock().unwrap_or_else(PoisonError::into_inner).take();
        let late = || format!("the collector did not accept them within {PATIENCE:?}");
        let why = failure.or_else(|| (!is_done).then(late));
        if let Some(why) = why.filter(|_| !was_noted) {
            reporter.note(&format!("traces were not all delivered: {why}"));
        }
    }
}

/// What stores and other crates log is not for whoever looks at locks.
fn ours<S>() -> impl Layer<S>
where
    S: tracing::Subscriber,
{
    filter_fn(|metadata| metadata.target() == TARGET).with_max_level_hint(LevelFilter::DEBUG)
}

/// The first of those variables that says something, and what.
fn asked(names: &[&'static str]) -> Option<(&'static str, String)> {
    let value = |name: &&'static str| {
        let value = env::var_os(name).filter(|value| !value.is_empty())?;
        Some((*name, value.to_string_lossy().into_owned()))
    };
    names.iter().find_map(value)
}

fn is_asked_for() -> bool {
    let is_disabled =
        asked(&["OTEL_SDK_DISABLED"]).is_some_and(|(_, value)| value.eq_ignore_ascii_case("true"));
    let is_none = asked(&["OTEL_TRACES_EXPORTER"]).is_some_and(|(_, value)| value.trim() == "none");
    !is_disabled && !is_none && asked(&ENDPOINTS).is_some()
}

/// Whether it can be done as it is asked for. The URL is not named: there may be a password in it.
fn offered() -> Result<(), String> {
    let Some((name, url)) = asked(&ENDPOINTS) else { return Ok(()) };
    let scheme = url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    if !matches!(scheme.as_deref(), Some("http" | "https")) {
        return Err(format!("{name} is not a URL that begins with http:// or https://"));
    }
    for (names, ours) in [(&PROTOCOLS[..], "http/protobuf"), (&["OTEL_TRACES_EXPORTER"], "otlp")] {
        let other = asked(names)
            .filter(|(_, value)| !value.split(',').any(|one| one.trim().eq_ignore_ascii_case(ours)));
        if let Some((name, value)) = other {
            return Err(format!("{name} asks for {}, but only {ours} is supported", escaped(&value)));
        }
    }
    Ok(())
}

fn exporter() -> Result<SpanExporter, String> {
    let retries = RetryPolicy::default()
        .with_max_retries(RETRIES)
        .with_initial_delay(RETRY_AFTER)
        .with_max_jitter(RETRY_AFTER);
    // What the error says may contain the URL.
    let unable = |_| format!("cannot create an exporter for {}", ENDPOINTS[1]);
    SpanExporter::builder().with_http().with_retry_policy(retries).build().map_err(unable)
}

/// What the environment says of this service; `leasehold`, if it has no name there.
fn resource() -> Resource {
    // Said here since the library would let the name among the attributes win.
    if let Some((_, name)) = asked(&["OTEL_SERVICE_NAME"]) {
        return Resource::builder().with_service_name(name).build();
    }
    let resource = Resource::builder().build();
    let name = resource.get(&Key::from_static_str("service.name"));
    if name.is_some_and(|name| !name.as_str().starts_with("unknown_service")) {
        return resource;
    }
    Resource::builder().with_service_name("leasehold").build()
}

/// The span of whoever started this process, if the environment names it.
fn caller() -> Context {
    let named = |name: &str| Some((name.to_ascii_lowercase(), env::var(name).ok()?));
    let carrier: HashMap<_, _> = ["TRACEPARENT", "TRACESTATE"].into_iter().filter_map(named).collect();
    TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier)
}

/// An exporter, and why it failed last.
#[derive(Debug)]
struct Watched {
    exporter: SpanExporter,
    failure: Arc<Mutex<Option<String>>>,
}

impl Export for Watched {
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
    fn what_stores_and_other_crates_log_is_not_sent() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(ours()), || {
            assert!(enabled!(target: "leasehold", Level::WARN));
            assert!(enabled!(target: "leasehold", Level::DEBUG));
            assert!(!enabled!(target: "leasehold", Level::TRACE));
            assert!(!enabled!(target: "leasehold::stores::redis", Level::WARN));
            assert!(!enabled!(target: "h2", Level::ERROR));
        });
    }
}
