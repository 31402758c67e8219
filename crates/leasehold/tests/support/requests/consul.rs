//! Matchers for Consul's HTTP requests.

use leasehold_chaos::proxy::Command;

/// Matches any request for the lock `name`.
pub fn about(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| command.contains(&key(name)) || command.contains(&format!("{name}%2F.lock"))
}

/// The key of a lock without any prefix.
pub fn key(name: &str) -> String {
    format!("{name}/.lock")
}

pub fn acquires(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| about(name)(command) && command.contains("\"lock\"")
}

/// Matches a blocking query on the lock `name`.
pub fn watches(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| about(name)(command) && command.name() == "GET" && command.contains("wait=")
}

pub fn releases(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| {
        about(name)(command)
            && !acquires(name)(command)
            && (command.contains("unlock")
                || command.contains("release=")
                || command.contains("delete")
                || command.name() == "DELETE")
    }
}

pub fn renews(command: &Command) -> bool {
    command.contains("/v1/session/renew/")
}

pub fn creates_session(command: &Command) -> bool {
    command.contains("/v1/session/create")
}
