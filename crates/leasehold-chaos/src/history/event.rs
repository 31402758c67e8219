//! What a history consists of, and its text: one line for each event.

use std::fmt;

/// A task that takes one lock again and again. Written `client.lock.task`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Caller {
    /// The process. Its replacement has the same number.
    pub client: usize,
    /// The lock.
    pub lock: usize,
    /// The task among those of this process and lock.
    pub task: usize,
}

/// How much of a lock a holder has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Share {
    /// All of it.
    Exclusive,
    /// A share beside any number of other readers.
    Reader,
    /// The first number of permits out of the second.
    Permits(u32, u32),
}

/// Something that happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// When.
    pub at: u64,
    /// What.
    pub kind: Kind,
}

/// What callers observe, and what the test does to them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A call returned a guard.
    Granted {
        /// Who called.
        caller: Caller,
        /// What it got.
        share: Share,
        /// The fencing token.
        token: u64,
        /// When the call began.
        asked: u64,
    },
    /// The caller's guard promises the lock until this time. That binds even if the caller freezes or dies.
    Lease(Caller, u64),
    /// The caller is about to release its lock.
    Ended(Caller),
    /// This client is about to die, on a store that then frees its locks.
    Freed(usize),
    /// An admitted exception: from now on, the store may break this lock's leases that end by this time.
    Void(usize, u64),
    /// The caller's guard, which has this TTL, reports a loss.
    Lost(Caller, u64),
    /// An admitted exception: from now on, the caller may lose its current hold. Its lease still binds.
    MayLose(Caller),
    /// A plain client on this client's host has written to the store.
    Wrote(usize),
    /// By this time each of these callers must get a grant, and each of their locks must be granted whole.
    Due(u64, Vec<Caller>),
    /// An error that no fault explains.
    Failed(String),
    /// For people who read the history.
    Note(String),
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.client, self.lock, self.task)
    }
}

impl Caller {
    fn parse(text: &str) -> Option<Self> {
        let numbers: Option<Vec<usize>> = text.split('.').map(|part| part.parse().ok()).collect();
        let [client, lock, task] = numbers?.try_into().ok()?;
        Some(Self { client, lock, task })
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => f.write_str("exclusive"),
            Self::Reader => f.write_str("reader"),
            Self::Permits(count, of) => write!(f, "{count}/{of}"),
        }
    }
}

impl Share {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "exclusive" => Some(Self::Exclusive),
            "reader" => Some(Self::Reader),
            _ => {
                let (count, of) = text.split_once('/')?;
                Some(Self::Permits(count.parse().ok()?, of.parse().ok()?))
            }
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.at)?;
        match &self.kind {
            Kind::Granted { caller, share, token, asked } => {
                write!(f, "granted {caller} {share} {token} {asked}")
            }
            Kind::Lease(caller, until) => write!(f, "lease {caller} {until}"),
            Kind::Ended(caller) => write!(f, "ended {caller}"),
            Kind::Freed(client) => write!(f, "freed {client}"),
            Kind::Void(lock, until) => write!(f, "void {lock} {until}"),
            Kind::Lost(caller, ttl) => write!(f, "lost {caller} {ttl}"),
            Kind::MayLose(caller) => write!(f, "may-lose {caller}"),
            Kind::Wrote(client) => write!(f, "wrote {client}"),
            Kind::Due(by, callers) => {
                write!(f, "due {by}")?;
                callers.iter().try_for_each(|caller| write!(f, " {caller}"))
            }
            Kind::Failed(text) => write!(f, "failed {}", text.replace('\n', " ")),
            Kind::Note(text) => write!(f, "note {}", text.replace('\n', " ")),
        }
    }
}

impl Event {
    /// Reads the text that `Display` writes.
    pub fn parse(line: &str) -> Option<Self> {
        let words: Vec<_> = line.split(' ').collect();
        let (at, words) = words.split_first()?;
        let kind = match words {
            ["granted", caller, share, token, asked] => Kind::Granted {
                caller: Caller::parse(caller)?,
                share: Share::parse(share)?,
                token: token.parse().ok()?,
                asked: asked.parse().ok()?,
            },
            ["lease", caller, until] => Kind::Lease(Caller::parse(caller)?, until.parse().ok()?),
            ["ended", caller] => Kind::Ended(Caller::parse(caller)?),
            ["freed", client] => Kind::Freed(client.parse().ok()?),
            ["void", lock, until] => Kind::Void(lock.parse().ok()?, until.parse().ok()?),
            ["lost", caller, ttl] => Kind::Lost(Caller::parse(caller)?, ttl.parse().ok()?),
            ["may-lose", caller] => Kind::MayLose(Caller::parse(caller)?),
            ["wrote", client] => Kind::Wrote(client.parse().ok()?),
            ["due", by, callers @ ..] => Kind::Due(
                by.parse().ok()?,
                callers.iter().copied().map(Caller::parse).collect::<Option<_>>()?,
            ),
            ["failed", text @ ..] => Kind::Failed(text.join(" ")),
            ["note", text @ ..] => Kind::Note(text.join(" ")),
            _ => return None,
        };
        Some(Self { at: at.parse().ok()?, kind })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_is_written_as_it_is_read() {
        let lines = "1 granted 0.1.2 exclusive 7 0,1 granted 0.1.2 reader 7 0,1 granted 0.1.2 2/3 7 0,\
                     2 lease 0.1.2 9,3 ended 0.1.2,4 freed 3,5 void 1 8,6 due 9 0.0.0 1.0.0,7 failed a b,8 note c,\
                     9 lost 0.1.2 30,9 may-lose 0.1.2,9 wrote 1";
        for line in lines.split(',') {
            assert_eq!(Event::parse(line).unwrap().to_string(), line);
        }
        for line in ["", "1", "x ended 0.0.0", "1 ended 0.0", "1 lease 0.0.0", "1 granted 0.0.0 some 1 1"] {
            assert_eq!(Event::parse(line), None, "{line}");
        }
    }
}
