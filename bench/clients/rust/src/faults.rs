//! The holder and the rival of the scenario `faults`.

use std::collections::HashMap;
use std::time::Duration;

use leasehold::Status;
use rslock::LockManager;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// How long a sentinel may take to name its master.
const SENTINEL_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) fn serve(library: &str, url: &str, ttl: Duration) {
    let runtime = Runtime::new().unwrap();
    match library {
        "leasehold" => leasehold(&runtime, url),
        "rslock" => rslock(&runtime, url, ttl),
        _ => panic!("{library} has no part in faults"),
    }
}

fn leasehold(runtime: &Runtime, url: &str) {
    let (locks, mut guards) = (runtime.block_on(leasehold::connect(url)).unwrap(), HashMap::new());
    crate::reply_to_requests(|request| match *request {
        ["try", name] => {
            // `--commits` also builds this with libraries whose `try_lock` returns an `Option`.
            let granted = runtime
                .block_on(locks.mutex(name).try_lock())
                .ok()
                .and_then(Option::<leasehold::Guard>::from);
            json!(granted.map(|guard| guards.insert(name.to_owned(), guard)).is_some())
        }
        ["check", name] => json!(guards[name].status() != Status::Lost),
        _ => panic!("unknown request {request:?}"),
    });
}

/// rslock does not know Sentinel, so this asks the sentinels for the master before each call.
fn rslock(runtime: &Runtime, url: &str, ttl: Duration) {
    let (mut managers, mut locks) = (HashMap::new(), HashMap::new());
    crate::reply_to_requests(|request| {
        let Some(master) = master(url) else { return Value::Null };
        let manager = managers.entry(master).or_insert_with_key(|url| LockManager::new(vec![url.as_str()]));
        let (name, result) = match *request {
            ["try", name] => (name, runtime.block_on(manager.lock(name.as_bytes(), ttl))),
            ["check", name] => (name, runtime.block_on(manager.extend(&locks[name], ttl))),
            _ => panic!("unknown request {request:?}"),
        };
        json!(result.map(|lock| locks.insert(name.to_owned(), lock)).is_ok())
    });
}

/// The URL of the server that takes writes.
fn master(url: &str) -> Option<String> {
    let Some(rest) = url.strip_prefix("redis+sentinel://") else { return Some(url.to_owned()) };
    let (sentinels, service) = rest.split_once('/').unwrap();
    sentinels.split(',').find_map(|sentinel| {
        let client = crate::raw::client(&format!("redis://{sentinel}"));
        let mut connection = client.get_connection_with_timeout(SENTINEL_TIMEOUT).ok()?;
        connection.set_read_timeout(Some(SENTINEL_TIMEOUT)).ok()?;
        let mut question = redis::cmd("SENTINEL");
        question.arg("GET-MASTER-ADDR-BY-NAME").arg(service);
        let (host, port): (String, u16) = question.query(&mut connection).ok()?;
        Some(format!("redis://{host}:{port}"))
    })
}
