//! OpenTelemetry trace export, configured by the standard environment variables.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value::Value};
use opentelemetry_proto::tonic::trace::v1::{Span, status::StatusCode};
use prost::Message as _;

use crate::common::{Running, TestEnv, closed_port, eventually, text};

/// One request to a collector.
#[derive(Clone, Debug)]
struct Request {
    /// The first line.
    line: String,
    headers: HashMap<String, String>,
    body: Vec<u8>,
}

/// A fake collector that records its requests.
struct Collector {
    port: u16,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Collector {
    /// Starts a collector that sends this HTTP response. If it is empty, the collector never replies.
    fn start(reply: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests = Arc::<Mutex<Vec<Request>>>::default();
        let recorded = Arc::clone(&requests);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let recorded = Arc::clone(&recorded);
                thread::spawn(move || serve(stream.unwrap(), reply, &recorded));
            }
        });
        Self { port, requests }
    }

    fn good() -> Self {
        Self::start("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    fn sent(&self) -> Vec<ExportTraceServiceRequest> {
        self.requests().iter().map(|it| ExportTraceServiceRequest::decode(&it.body[..]).unwrap()).collect()
    }

    fn spans(&self) -> Vec<Span> {
        let resources = self.sent().into_iter().flat_map(|sent| sent.resource_spans);
        resources.flat_map(|resource| resource.scope_spans).flat_map(|scope| scope.spans).collect()
    }

    /// The only span of that name.
    fn span(&self, name: &str) -> Span {
        let spans = self.spans();
        let mut named = spans.iter().filter(|span| span.name == name);
        let found = named.next().unwrap_or_else(|| panic!("no {name} in {spans:#?}"));
        assert!(named.next().is_none(), "several {name} in {spans:#?}");
        found.clone()
    }
}

fn serve(mut stream: TcpStream, reply: &str, recorded: &Mutex<Vec<Request>>) {
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    loop {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line).unwrap_or(0) == 0 {
                return;
            }
            match line.trim() {
                "" => break,
                line => lines.push(line.to_owned()),
            }
        }
        let pair = |line: &String| {
            let (name, value) = line.split_once(':').unwrap();
            (name.to_ascii_lowercase(), value.trim().to_owned())
        };
        let headers: HashMap<_, _> = lines[1..].iter().map(pair).collect();
        let mut body = vec![0; headers["content-length"].parse().unwrap()];
        reader.read_exact(&mut body).unwrap();
        recorded.lock().unwrap().push(Request { line: lines[0].clone(), headers, body });
        stream.write_all(reply.as_bytes()).unwrap();
    }
}

fn value<'a>(attributes: &'a [KeyValue], name: &str) -> &'a Value {
    let found = attributes.iter().find(|it| it.key == name).and_then(|it| it.value.as_ref()?.value.as_ref());
    found.unwrap_or_else(|| panic!("no {name} in {attributes:#?}"))
}

/// A string attribute. All attributes except the exit code are strings.
fn string<'a>(span: &'a Span, name: &str) -> &'a str {
    match value(&span.attributes, name) {
        Value::StringValue(string) => string,
        other => panic!("{name} is {other:?}"),
    }
}

const FLUSH_TIMEOUT: &str = "LEASEHOLD_TRACES_FLUSH_TIMEOUT";

/// Points the command at the collector, and gives it time to export even on a busy machine.
fn export_to<'a>(command: &'a mut Command, endpoint: &str) -> &'a mut Command {
    command.env(FLUSH_TIMEOUT, "1m").env("OTEL_EXPORTER_OTLP_TIMEOUT", "60000");
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint).env("NO_PROXY", "*").stderr(Stdio::piped())
}

/// Names and values.
type Variables<'a> = &'a [(&'a str, &'a str)];

/// Runs a script under the lock `x` with these variables.
fn run(env: &TestEnv, endpoint: &str, variables: Variables<'_>, script: &str) -> Output {
    let mut command = env.leasehold(["run", "x", "-c", script]);
    export_to(&mut command, endpoint).envs(variables.iter().copied()).output().unwrap()
}

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const CALLER: &str = "b7ad6b7169203331";

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

#[test]
fn run_exports_acquire_and_hold_spans_under_the_callers_span() {
    let (env, collector) = (TestEnv::new(), Collector::good());
    let parent = format!("00-{TRACE}-{CALLER}-01");
    let variables = [
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-key=hunter%202"),
        ("OTEL_SERVICE_NAME", "nightly"),
        ("OTEL_RESOURCE_ATTRIBUTES", "site=eu,service.name=other"),
        ("TRACEPARENT", &parent),
    ];
    let output = run(&env, &collector.url(), &variables, "env; echo $LEASEHOLD_TOKEN; exit 7");
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(7), ""));
    // The command inherits the variables unchanged.
    let (environment, token) = text(&output.stdout).trim_end().rsplit_once('\n').unwrap();
    for (name, value) in variables {
        assert!(environment.lines().any(|line| line == format!("{name}={value}")), "{name}: {environment}");
    }

    for request in collector.requests() {
        assert_eq!(request.line, "POST /v1/traces HTTP/1.1");
        assert_eq!(request.headers["x-key"], "hunter 2");
        assert_eq!(request.headers["content-type"], "application/x-protobuf");
    }
    let sent = collector.sent();
    let resource = &sent[0].resource_spans[0].resource.as_ref().unwrap().attributes;
    let is = |string: &str| Value::StringValue(string.to_owned());
    assert_eq!((value(resource, "service.name"), value(resource, "site")), (&is("nightly"), &is("eu")));

    let root = collector.span("leasehold run");
    let (acquire, hold) = (collector.span("leasehold.acquire"), collector.span("leasehold.hold"));
    assert_eq!(hex(&root.parent_span_id), CALLER);
    assert_eq!(string(&root, "lock"), "x");
    assert_eq!(value(&root.attributes, "exit_code"), &Value::IntValue(7));
    assert_eq!(root.status.as_ref().unwrap().code(), StatusCode::Error);
    for (span, outcome) in [(&acquire, "granted"), (&hold, "unlocked")] {
        assert_eq!(hex(&span.trace_id), TRACE);
        assert_eq!(span.parent_span_id, root.span_id);
        assert_eq!((string(span, "lock"), string(span, "token")), ("x", token));
        assert_eq!(string(span, "outcome"), outcome);
        assert!(string(span, "store").starts_with("sqlite:"), "{span:?}");
    }
    let links: Vec<_> = hold.links.iter().map(|link| &link.span_id).collect();
    assert_eq!(links, [&acquire.span_id]);
    assert!(acquire.events.iter().any(|event| event.name == "acquired"), "{:?}", acquire.events);
    // Only documented spans and attributes are sent, and no build paths.
    assert_eq!(collector.spans().len(), 3);
    for key in hold.attributes.iter().map(|it| &it.key) {
        assert!(["store", "lock", "claim", "token", "outcome", "held_ms"].contains(&key.as_str()), "{key}");
    }
}

#[test]
fn waiters_span_identifies_the_previous_holder() {
    let (env, collector, other) = (TestEnv::new(), Collector::good(), Collector::good());
    let mut first = env.leasehold(["run", "x", "-c", "echo ready; exec sleep 1000"]);
    let first = Running::start({
        export_to(&mut first, &collector.url()).stdout(Stdio::piped());
        first
    });
    let mut second = env.leasehold(["run", "x", "--", "true"]);
    let second = export_to(&mut second, &other.url()).spawn().unwrap();
    env.await_waiters(1);
    assert_eq!(first.terminate().0, Some(143));
    let output = second.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stderr).contains("traces")), (Some(0), false));
    let (held, waited) = (collector.span("leasehold.hold"), other.spans());
    // The first span is a non-blocking attempt. Find the one that waited.
    let waited = waited.iter().find(|span| span.attributes.iter().any(|it| it.key == "holder_claim"));
    let waited = waited.unwrap();
    assert_eq!((waited.name.as_str(), string(waited, "outcome")), ("leasehold.acquire", "granted"));
    assert_eq!(string(waited, "holder_token"), string(&held, "token"));
    assert_eq!(string(waited, "holder_claim"), string(&held, "claim"));
    assert_eq!(other.span("leasehold run").status.unwrap_or_default().code(), StatusCode::Unset);
}

#[test]
fn hold_and_failed_acquisition_are_exported() {
    let (env, collector, other) = (TestEnv::new(), Collector::good(), Collector::good());
    let mut hold = env.leasehold(["hold", "x"]);
    export_to(&mut hold, "").stdout(Stdio::piped());
    hold.env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", format!("{}/its/own", collector.url()));
    let hold = Running::start(hold);
    let mut busy = env.leasehold(["run", "-n", "x", "--", "true"]);
    // The traces endpoint overrides the general one.
    busy.env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", other.url());
    assert_eq!(
        export_to(&mut busy, &format!("http://127.0.0.1:{}", closed_port())).output().unwrap().status.code(),
        Some(124)
    );
    assert_eq!(string(&other.span("leasehold.acquire"), "outcome"), "busy");
    assert!(!other.spans().iter().any(|span| span.name == "leasehold.hold"));
    assert_eq!(value(&other.span("leasehold run").attributes, "exit_code"), &Value::IntValue(124));
    let resource = other.sent()[0].resource_spans[0].resource.clone().unwrap();
    assert_eq!(value(&resource.attributes, "service.name"), &Value::StringValue("leasehold".into()));
    assert_eq!(hold.terminate().0, Some(0));
    assert_eq!(collector.requests()[0].line, "POST /its/own HTTP/1.1");
    let root = collector.span("leasehold hold");
    assert_eq!(collector.span("leasehold.hold").parent_span_id, root.span_id);
    assert_eq!(value(&root.attributes, "exit_code"), &Value::IntValue(0));
}

#[test]
fn silent_collector_does_not_delay_the_release() {
    let (env, silent) = (TestEnv::new(), Collector::start(""));
    let mut command = env.leasehold(["run", "x", "-c", "exit 5"]);
    // Otherwise a slow run would send its first span while it still holds the lock.
    export_to(&mut command, &silent.url()).env("OTEL_BSP_SCHEDULE_DELAY", "3600000");
    let mut running = command.spawn().unwrap();
    eventually("the export starts", || !silent.requests().is_empty());
    let (is_free, is_exporting) = (env.is_free(), running.try_wait().unwrap().is_none());
    running.kill().unwrap();
    running.wait().unwrap();
    assert_eq!((is_free, is_exporting), (true, true));
}

#[test]
fn silent_collector_delays_the_exit_briefly() {
    let (env, silent) = (TestEnv::new(), Collector::start(""));
    let mut command = env.leasehold(["run", "x", "-c", "exit 5"]);
    // The exporter itself would wait for an hour.
    export_to(&mut command, &silent.url()).env("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000");
    let mut running = command.env_remove(FLUSH_TIMEOUT).spawn().unwrap();
    eventually("it exits", || running.try_wait().unwrap().is_some());
    let output = running.wait_with_output().unwrap();
    let line = "leasehold: some traces were not delivered: the collector did not accept them within 1s\n";
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(5), line));

    let output = run(&env, &silent.url(), &[(FLUSH_TIMEOUT, "1500ms")], "true");
    assert_eq!(text(&output.stderr), line.replace("1s", "1.5s"));
}

#[test]
fn export_failure_prints_one_line_without_secrets_and_keeps_the_exit_code() {
    let (env, refuses) =
        (TestEnv::new(), Collector::start("HTTP/1.1 401 No\r\nContent-Length: 7\r\n\r\nhunter2"));
    let unreachable = format!("http://me:hunter2@127.0.0.1:{}", closed_port());
    let refused = refuses.url();
    let good = Collector::good();
    // A server without TLS: the handshake fails.
    let plain = refused.replace("http:", "https:");
    let cases: [(&str, Variables<'_>, &str); 11] = [
        (
            &unreachable,
            &[],
            "some traces were not delivered: Operation failed: HTTP export failed: network error",
        ),
        (&plain, &[], "network error"),
        (&refused, &[], "status code: 401"),
        (
            "hunter2:4318",
            &[],
            "OTEL_EXPORTER_OTLP_ENDPOINT is not a URL that begins with http:// or https://",
        ),
        ("ftp://hunter2", &[], "OTEL_EXPORTER_OTLP_ENDPOINT is not a URL"),
        ("http://hunter2 and more", &[], "traces are not sent: "),
        (&refused, &[("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")], "OTEL_EXPORTER_OTLP_PROTOCOL asks for grpc"),
        (&refused, &[("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/json")], "asks for http/json"),
        (&refused, &[("OTEL_TRACES_EXPORTER", "console\u{1b}")], "asks for console\\u{1b}, but only otlp"),
        (&refused, &[(FLUSH_TIMEOUT, "soon")], "LEASEHOLD_TRACES_FLUSH_TIMEOUT: expected a duration"),
        (&good.url(), &[("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")], "COMPRESSION asks for gzip"),
    ];
    for (endpoint, variables, expected) in cases {
        let variables = [&[("OTEL_EXPORTER_OTLP_HEADERS", "authorization=hunter2")], variables].concat();
        let output = run(&env, endpoint, &variables, "exit 3");
        let message = text(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{endpoint}: {message}");
        assert!(message.contains(expected) && message.lines().count() == 1, "{endpoint}: {message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
    assert_eq!(refuses.requests().len(), 1, "unsupported settings must send nothing");
    assert_eq!(good.spans().len(), 3);
}

/// The names of all threads of a process.
fn threads(pid: i32) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    // A thread may have exited since it was listed.
    tasks.filter_map(|task| fs::read_to_string(task.unwrap().path().join("comm")).ok()).collect()
}

#[test]
fn nothing_is_exported_unless_enabled() {
    let (env, collector) = (TestEnv::new(), Collector::good());
    let (url, caller) = (collector.url(), format!("00-{TRACE}-{CALLER}-00"));
    let cases: [(Variables<'_>, bool); 6] = [
        (&[("OTEL_SERVICE_NAME", "x")], false),
        (&[("OTEL_EXPORTER_OTLP_ENDPOINT", "")], false),
        (&[("OTEL_EXPORTER_OTLP_ENDPOINT", &url), ("OTEL_SDK_DISABLED", "True")], false),
        (&[("OTEL_EXPORTER_OTLP_ENDPOINT", &url), ("OTEL_TRACES_EXPORTER", "none")], false),
        // Children of an unsampled span are not sampled.
        (&[("OTEL_EXPORTER_OTLP_ENDPOINT", &url), ("TRACEPARENT", &caller)], true),
        (&[("OTEL_EXPORTER_OTLP_ENDPOINT", &url), ("OTEL_TRACES_SAMPLER", "always_off")], true),
    ];
    for (variables, starts) in cases {
        let mut command = env.leasehold(["run", "x", "-c", "echo ready; exec sleep 1000"]);
        command.envs(variables.iter().copied()).env("NO_PROXY", "*").env(FLUSH_TIMEOUT, "1m");
        let running = Running::start({
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
            command
        });
        let has_sender = || threads(running.pid()).iter().any(|name| name.starts_with("OpenTelemetry"));
        if starts {
            // A thread sets its name only once it is running.
            eventually("the exporter thread is running", has_sender);
        }
        assert_eq!(has_sender(), starts, "{variables:?}");
        assert_eq!(threads(running.guardian()).len(), 1, "the guardian has no exporter thread");
        let (code, _, message) = running.terminate();
        assert_eq!((code, message.contains("traces")), (Some(143), false), "{variables:?}: {message}");
    }
    assert_eq!(collector.requests().len(), 0);
}

#[test]
fn only_https_needs_ca_certificates() {
    let (env, collector) = (TestEnv::new(), Collector::good());
    std::fs::create_dir(env.path("empty")).unwrap();
    let none = [("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "empty"), ("OTEL_BSP_SCHEDULE_DELAY", "10")];
    let mut hold = env.leasehold(["hold", "x", "--parent", &std::process::id().to_string()]);
    export_to(&mut hold, &collector.url()).envs(none).stdout(Stdio::piped());
    let holding = Running::start(hold);
    eventually("a span arrives", || !collector.spans().is_empty());
    holding.terminate();
    let output = run(&env, &collector.url().replace("http:", "https:"), &none, "true");
    assert!(output.status.success() && text(&output.stderr).contains("needs CA certificates"), "{output:?}");
}
