//! Matchers for Redis commands.

use leasehold_chaos::proxy::Command;

/// Matches a claim of the lock `name`, which carries the holder's record.
pub fn acquires(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| command.is_script() && command.mentions(name) && command.contains("\"host\"")
}

/// Matches a renewal that includes the lock `name`.
pub fn renews(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| command.is_script() && command.mentions(name) && command.contains("leasehold:index:")
}

/// Matches a refresh of the waiters for the lock `name`.
pub fn refreshes(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| {
        command.is_script()
            && command.mentions(name)
            && command.contains("leasehold:push:")
            && !acquires(name)(command)
    }
}

/// Matches the subscription of a process that waits.
pub fn subscribes(command: &Command) -> bool {
    command.name() == "SUBSCRIBE" && !listens_for_flush(command)
}

/// Matches releasing the lock `name` or leaving its queue. Apart from claims and renewals, only these carry a
/// value prefix.
pub fn releases(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| {
        command.is_script()
            && command.mentions(name)
            && command.args.iter().any(|arg| arg.starts_with(b"lh1:"))
            && !acquires(name)(command)
            && !renews(name)(command)
    }
}

/// Matches any command that mentions the lock `name`.
pub fn about(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| command.contains(name)
}

/// Matches the SUBSCRIBE that follows a client's first renewal, and the UNSUBSCRIBE after its last release.
pub fn listens_for_flush(command: &Command) -> bool {
    !command.is_script() && command.contains("leasehold:held:")
}
