//! Imitations of servers that restrict scripts or identify themselves differently. Each runs on a real Redis.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;

use leasehold::admin::{Finding, Severity, diagnose};
use leasehold::{ErrorKind, Mode, NoneIfBusy};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::resp;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::sharding::{Options, ShardingProxy};
use pollster::block_on;

use crate::support::faults::connect;
use crate::support::modes_client::{Client, LONG};

/// Passes each command of the script that follows through `refusal`, which returns an error's text or nothing.
const GUARD: &str = "
    local real = redis
    local function try(...) local text = refusal(...) return text and {err = text} or real.pcall(...) end
    local function call(...)
      local reply = try(...)
      if type(reply) == 'table' and reply.err then error(reply.err, 0) end
      return reply
    end
    local redis = setmetatable({pcall = try, call = call}, {__index = real})";

/// Takes a script, and returns the body of its `refusal(name, key)`.
type Rule = fn(&str) -> &'static str;

/// Returns the URL of a relay that restricts the scripts. It changes their digests, so each is sent in full.
fn restricting(server: &RedisServer, rule: Rule) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let (url, address) = (format!("redis://{}", listener.local_addr().unwrap()), server.address());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&address) else { return };
            thread::spawn(move || relay(client, server, rule));
        }
    });
    url
}

fn relay(mut client: TcpStream, mut server: TcpStream, rule: Rule) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut replies, mut receiver) = (server.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut replies, &mut receiver));
    let (mut buffer, mut chunk) = (Vec::new(), [0; 16_384]);
    while let length @ 1.. = client.read(&mut chunk)? {
        buffer.extend_from_slice(&chunk[..length]);
        while let Some((mut command, length)) = resp::parse_command(&buffer) {
            buffer.drain(..length);
            if command[0] == b"EVAL" {
                let script = String::from_utf8_lossy(&command[1]);
                let body = rule(&script);
                command[1] = format!("local function refusal(name, key) {body} end {GUARD}\n{script}").into();
            }
            server.write_all(&resp::encode(&command))?;
        }
    }
    server.shutdown(Shutdown::Both)
}

fn finding(url: &str, check: &str) -> Option<Finding> {
    block_on(diagnose(url)).into_iter().find(|finding| finding.check == check)
}

#[test]
fn doctor_advises_polling_where_scripts_may_not_publish() {
    let server = RedisServer::start();
    let url = restricting(&server, |_| "return name == 'PUBLISH' and 'ERR another slot'");
    let probe = finding(&url, "probe lock").unwrap();
    assert!(probe.severity == Severity::Warning && probe.meaning.contains("line=no"), "{probe:?}");
    assert_eq!(finding(&format!("{url}?line=no"), "probe lock").unwrap().severity, Severity::Good);
}

#[test]
fn doctor_advises_polling_on_a_quorum_whose_scripts_may_not_publish() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let [a, b, c] =
        servers.each_ref().map(|it| restricting(it, |_| "return name == 'PUBLISH' and 'ERR another slot'"));
    for (options, severity) in [("", Severity::Warning), ("?line=no", Severity::Good)] {
        let url = format!("quorum:?node={a}{options}&node={b}{options}&node={c}{options}");
        let probe = finding(&url, "probe lock").unwrap();
        assert_eq!(probe.severity, severity, "{probe:?}");
    }
}

#[test]
fn error_names_time_where_scripts_may_not_call_it() {
    let server = RedisServer::start();
    let forbidden = restricting(&server, |_| "return name == 'TIME' and 'ERR not allowed from script'");
    let renamed = RedisServer::builder().args(["--rename-command", "TIME", ""]).start();
    for url in [forbidden, renamed.url()] {
        let error = block_on(connect(&url).mutex("a").try_lock()).none_if_busy().unwrap_err();
        assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains("call TIME"), "{error}");
    }
}

#[test]
fn scripts_ask_for_undeclared_keys_as_dragonfly_requires() {
    let server = RedisServer::start();
    let url = restricting(&server, |script| {
        if script.starts_with("--!df flags=allow-undeclared-keys\n") {
            return "";
        }
        "for _, declared in ipairs(KEYS) do if key == declared then return end end
         return key and 'ERR script tried accessing undeclared key'"
    });
    for options in ["", "?keep_tokens=1m"] {
        let probe = finding(&format!("{url}{options}"), "probe lock").unwrap();
        assert_eq!(probe.severity, Severity::Good, "{probe:?}");
    }
}

#[test]
fn redict_is_not_taken_for_a_proxy() {
    for (name, is_proxy) in [("redict", false), ("other", true)] {
        let server = ShardingProxy::start(1, Options { hello: Some((name, "standalone")), ..Options::ENVOY });
        let findings = block_on(connect(&server.url()).diagnose());
        assert_eq!(findings.iter().any(|finding| finding.check == "proxy"), is_proxy, "{findings:#?}");
    }
}

fn forbid_counting(server: &RedisServer) {
    assert_eq!(server.cli(&["ACL", "SETUSER", "default", "-pubsub"]), "OK");
}

#[test]
fn endpoint_of_a_cluster_has_a_queue_only_if_scripts_may_count_subscribers() {
    let server = RedisServer::enforcing_slots();
    assert!(connect(&server.url()).guarantees().fifo);
    assert!(finding(&server.url(), "waiting").is_none());
    let only_in_scripts =
        restricting(&server, |_| "return name == 'PUBSUB' and 'ERR not allowed from script'");
    assert!(!connect(&only_in_scripts).guarantees().fifo);
    forbid_counting(&server);
    assert!(!connect(&server.url()).guarantees().fifo);
    assert!(finding(&server.url(), "waiting").unwrap().meaning.contains("+pubsub|numsub"));
}

#[test]
fn user_of_a_single_server_waits_in_order_without_counting_subscribers() {
    let server = RedisServer::start();
    forbid_counting(&server);
    assert!(finding(&server.url(), "waiting").is_none());
    let client = Client::new(&server.url());
    let mut held = client.hold(Mode::Exclusive, LONG);
    for waiter in [(); 3].map(|()| client.enqueue(Mode::Exclusive)) {
        client.release(&held);
        held = client.admitted(&waiter);
    }
}

#[test]
fn probe_for_counting_adds_no_round_trip_to_connecting() {
    for (server, probes) in [(RedisServer::start(), 0), (RedisServer::enforcing_slots(), 2)] {
        // The first connection loads a script.
        connect(&server.url());
        let proxy = Proxy::start(server.port());
        // The question about the default grace period is a concurrent write, which would blur the count.
        let _locks = connect(&(proxy.url() + "?grace=off"));
        assert_eq!(proxy.count(|command| command.contains("NUMSUB")), probes);
        assert_eq!(proxy.round_trips(), 3, "{:?}", proxy.commands());
    }
}
