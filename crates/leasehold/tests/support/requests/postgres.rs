//! Matchers for PostgreSQL's statements.

use leasehold_chaos::proxy::Command;

pub fn acquires(command: &Command) -> bool {
    command.contains("acquire")
}

pub fn releases(command: &Command) -> bool {
    command.contains("release")
}

pub fn renews(command: &Command) -> bool {
    command.contains(".renew(")
}

pub fn notifies(command: &Command) -> bool {
    command.contains("pg_notify")
}
