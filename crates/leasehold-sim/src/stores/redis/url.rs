//! The URL with which a process connects.

use std::rc::Rc;

use super::server::Server;
use crate::plan::{Weather, grace_parameter, plan};
use crate::random::chance;

pub(super) fn of(scheme: &str, servers: &[Rc<Server>], path: &str) -> String {
    let hosts: Vec<_> = servers.iter().map(|server| server.address.to_string()).collect();
    // Some processes poll, and so never queue.
    let line = if plan().weather != Weather::Calm && chance(0.08) { "no" } else { "yes" };
    let grace = grace_parameter();
    let prefix =
        if plan().hash_tag.is_empty() { String::new() } else { format!("&prefix={}", plan().hash_tag) };
    let has_keep_tokens = plan().keep_tokens > 0.0 && chance(plan().keep_tokens);
    let keep_tokens = if has_keep_tokens { "&keep_tokens=1m" } else { "" };
    format!("{scheme}://{}{path}?direct=yes&line={line}{grace}{prefix}{keep_tokens}", hosts.join(","))
}
