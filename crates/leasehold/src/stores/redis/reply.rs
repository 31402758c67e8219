//! Classifies error replies and connection failures.

use std::time::Duration;

use redis::{RedisError, Value};

use super::keys::{VALUE_PREFIX_BYTES, value_prefix};
use crate::store::tls;
use crate::types::{ClaimId, Error, ErrorKind, Escaped, FencingToken, Holder, Record, Result};

/// How much of a foreign value is shown.
const SHOWN_BYTES: usize = 64;

/// An error reply from the server.
#[derive(Clone, Debug)]
pub(super) struct Rejection {
    pub(super) code: String,
    pub(super) detail: String,
}

impl Rejection {
    pub(super) fn of(error: &redis::ServerError) -> Self {
        let (code, detail) = (error.code(), error.details().unwrap_or_default());
        // Before version 7, script errors are wrapped: "Error running script (..): @user_script:3: -OOM ...".
        if code == "ERR"
            && let Some((_, inner)) = detail.split_once(": -")
        {
            let (code, detail) = inner.split_once(' ').unwrap_or((inner, ""));
            return Self { code: code.into(), detail: detail.into() };
        }
        Self { code: code.into(), detail: detail.into() }
    }

    pub(super) fn is_unknown_script(&self) -> bool {
        self.code == "NOSCRIPT"
    }

    pub(super) fn is_not_master(&self) -> bool {
        matches!(self.code.as_str(), "READONLY" | "MASTERDOWN")
    }

    /// Whether a failover in progress can cause this error.
    pub(super) fn ends_with_failover(&self) -> bool {
        self.is_not_master() || matches!(self.code.as_str(), "LOADING" | "NOREPLICAS")
    }

    /// Matches `NOPERM` and its variants for commands inside a script.
    pub(super) fn is_missing_permission(&self) -> bool {
        self.code == "NOPERM"
            || self.detail.contains("ACL failure in script")
            || self.detail.contains("no permissions to")
            || self.detail.contains("can't run this command or subcommand")
    }

    /// The command is unsupported, renamed or disabled.
    pub(super) fn is_unknown_command(&self) -> bool {
        self.code == "ERR" && self.detail.starts_with("unknown command")
    }

    /// Case-insensitive, because servers before version 7 capitalize the message.
    pub(super) fn is_unknown_subcommand(&self) -> bool {
        let begins_so = |detail: &str| detail.eq_ignore_ascii_case("unknown subcommand");
        self.code == "ERR" && self.detail.get(.."unknown subcommand".len()).is_some_and(begins_so)
    }

    pub(super) fn into_error(self, user: Option<&str>) -> Error {
        let rejected = |what: &'static str| Error::new(ErrorKind::Rejected, what);
        let unavailable = |what: &'static str| Error::new(ErrorKind::Unavailable, what);
        let error = match self.code.as_str() {
            "WITHDRAWN" => return rejected("this claim was withdrawn"),
            "QUEUEFULL" => {
                return Error::new(
                    ErrorKind::QueueFull,
                    format!("the queue is full: {} already waiting", Escaped(self.detail.as_bytes())),
                );
            }
            "BADQUEUE" => {
                return rejected("a key of the lock's queue holds unexpected data")
                    .advise("delete this lock's leasehold:{..}:queue:.. and leasehold:{..}:alive:.. if they were written by mistake");
            }
            "BADFENCE" => {
                return rejected("the key of the lock's last token holds unexpected data")
                    .advise("inspect it with `leasehold show`, and delete it if it was written by mistake: tokens resume from the server's time");
            }
            _ if self.is_missing_permission() => rejected("the user lacks a permission that a lock needs")
                .advise(format!(
                    "user {}: grant what docs/stores/redis.md lists with ACL SETUSER",
                    shown_user(user)
                )),
            _ if self.is_unknown_command() => rejected("the server lacks a command that a lock needs")
                .advise("`leasehold doctor` tests each command; is EVALSHA or EVAL renamed or disabled?"),
            "NOAUTH" => rejected("the server requires a login").advise(format!(
                "set a password in the URL, with password_file or in {}",
                super::config::PASSWORD_VARIABLE
            )),
            "WRONGPASS" => rejected("the server rejected the login")
                .advise(format!("check the password of user {}", shown_user(user))),
            "LOADING" => unavailable("the server is still loading its data"),
            "MASTERDOWN" => unavailable("the server is a replica that has lost its master"),
            "CLUSTERDOWN" => unavailable("the cluster is down"),
            "TRYAGAIN" => unavailable("the cluster is moving the lock's slot"),
            "BUSY" => unavailable("the server is busy with a slow script"),
            // Often brief, during a failover or restart behind one address, so waiters should retry.
            "READONLY" => unavailable("the server is a read-only replica").advise("connect to the master"),
            "OOM" => rejected("the server's memory is full").advise("raise maxmemory, or free some"),
            "MISCONF" => rejected("the server cannot save to disk, and rejects writes until it can")
                .advise("check its log"),
            "NOREPLICAS" => unavailable("the server has too few replicas to accept writes"),
            "MOVED" | "ASK" | "CROSSSLOT" => {
                rejected("the server is a cluster node").advise("connect to the cluster: redis+cluster://")
            }
            "WRONGTYPE" => return rejected("the lock's key holds another type of value").advise(
                "Redisson keeps its locks as a hash under the same key: it and Leasehold cannot share a name",
            ),
            _ if self.detail.contains("max number of clients") => {
                return unavailable("the server has reached its client limit")
                    .advise("raise maxclients, or close idle clients");
            }
            _ => rejected("the server rejected the command"),
        };
        error.caused_by(self)
    }
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", Escaped(self.code.as_bytes()), Escaped(self.detail.as_bytes()))
    }
}

impl std::error::Error for Rejection {}

fn shown_user(user: Option<&str>) -> String {
    Escaped(user.unwrap_or("default").as_bytes()).to_string()
}

pub(super) fn is_unknown_script(reply: &Value) -> bool {
    matches!(reply, Value::ServerError(error) if Rejection::of(error).is_unknown_script())
}

/// Whether the error was caused by a `MOVED` redirect.
pub(super) fn is_moved(error: &Error) -> bool {
    let rejection = error.cause().and_then(|cause| cause.downcast_ref::<Rejection>());
    rejection.is_some_and(|rejection| rejection.code == "MOVED")
}

/// Whether the server does not support RESP3.
pub(super) fn is_unknown_hello(error: &RedisError) -> bool {
    let detail = error.detail().unwrap_or_default();
    error.kind() == redis::ErrorKind::RESP3NotSupported
        || error.code() == Some("NOPROTO")
        || (detail.starts_with("unknown command") && detail.contains("HELLO"))
}

/// The error for a failed connection attempt. `closing_error` is the error that the server sent before closing.
pub(super) fn not_connected(error: &RedisError, closing_error: Option<String>, user: Option<&str>) -> Error {
    let mut rejection = Rejection {
        code: error.code().unwrap_or_default().into(),
        detail: error.detail().unwrap_or_default().into(),
    };
    if let Some(message) = closing_error {
        let (code, detail) = message.split_once(' ').unwrap_or((&message, ""));
        rejection = Rejection { code: code.into(), detail: detail.into() };
    }
    if let Some(error) = tls::failed(error) {
        return error;
    }
    match error.kind() {
        redis::ErrorKind::Parse => Error::new(ErrorKind::Unavailable, "not a Redis server (HTTP?)")
            .advise("the reply is not in the Redis protocol: is the port right?"),
        redis::ErrorKind::AuthenticationFailed => {
            Rejection { code: "WRONGPASS".into(), ..rejection }.into_error(user)
        }
        redis::ErrorKind::InvalidClientConfig => {
            Error::new(ErrorKind::Invalid, "the server's address or certificates are wrong")
                .caused_by(error.clone())
        }
        _ if rejection.code.is_empty() => Error::new(ErrorKind::Unavailable, "could not connect")
            .caused_by(error.clone())
            .advise("is the server running, and is the address right?"),
        _ => rejection.into_error(user),
    }
}

/// The error for a reply of the wrong shape.
pub(super) fn unexpected(value: &Value) -> Error {
    let shown: String = format!("{value:?}").chars().take(200).collect();
    Error::new(
        ErrorKind::Rejected,
        format!("unexpected reply from the server: {}", Escaped(shown.as_bytes())),
    )
    .advise("is it a Redis or Valkey server?")
}

/// The parsed value of a lock's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LockValue {
    /// `lh1:<claim><mark><token>:<record>`.
    Claim { id: ClaimId, token: FencingToken, record: Option<Record> },
    /// A value from an unknown version of the protocol.
    Newer(String),
    /// Another library's value.
    Foreign(String),
}

impl LockValue {
    pub(super) fn parse(value: &[u8]) -> Self {
        let foreign = || {
            let shown = Escaped(&value[..value.len().min(SHOWN_BYTES)]).to_string();
            if is_another_version(value) { Self::Newer(shown) } else { Self::Foreign(shown) }
        };
        Self::parse_claim(value).unwrap_or_else(foreign)
    }

    fn parse_claim(value: &[u8]) -> Option<Self> {
        let (head, rest) = value.split_at_checked(VALUE_PREFIX_BYTES)?;
        let id = ClaimId::parse(std::str::from_utf8(&head[4..VALUE_PREFIX_BYTES - 1]).ok()?)?;
        // The last byte is the queue mark.
        let expected = value_prefix(id);
        if head[..VALUE_PREFIX_BYTES - 1] != expected[..VALUE_PREFIX_BYTES - 1]
            || !matches!(head[VALUE_PREFIX_BYTES - 1], b':' | b'!')
        {
            return None;
        }
        let end = rest.iter().position(|byte| *byte == b':')?;
        let token = parse_token(&rest[..end])?;
        Some(Self::Claim { id, token, record: Record::decode(&rest[end + 1..]) })
    }

    pub(super) fn into_holder(self, remaining_ms: i64) -> Holder {
        let mut holder = Holder { remaining: remaining(remaining_ms), ..Holder::default() };
        match self {
            Self::Claim { id, token, record } => {
                holder.id = Some(id);
                holder.token = Some(token);
                holder.record = record;
            }
            Self::Newer(shown) | Self::Foreign(shown) => holder.foreign = Some(shown),
        }
        holder
    }
}

/// Matches `lh<digits>:`, except `lh1:`.
fn is_another_version(value: &[u8]) -> bool {
    let digits =
        value.strip_prefix(b"lh").map_or(0, |rest| rest.iter().take_while(|b| b.is_ascii_digit()).count());
    digits > 0 && value.get(2 + digits) == Some(&b':') && !value.starts_with(b"lh1:")
}

pub(super) fn parse_token(text: &[u8]) -> Option<FencingToken> {
    // A fence has marks after its digits while there is a queue or a tombstone.
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (text, marks) = text.split_at(digits);
    if !matches!(marks.first(), None | Some(b'!' | b'~')) {
        return None;
    }
    let number = std::str::from_utf8(text).ok()?.parse().ok()?;
    (number > 0 && number <= FencingToken::MAX).then(|| FencingToken::new(number))
}

/// Converts a `PTTL` reply; `None` if the key is missing or has no expiry.
pub(super) fn remaining(ms: i64) -> Option<Duration> {
    u64::try_from(ms).ok().map(Duration::from_millis)
}

/// The text of a scalar reply.
pub(super) fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Some(text.clone()),
        Value::Okay => Some("OK".into()),
        Value::Int(number) => Some(number.to_string()),
        _ => None,
    }
}

/// The token of a new grant. The fast path returns it as a string, which saves the server parsing it.
pub(super) fn token(reply: &Value) -> Option<FencingToken> {
    match reply {
        Value::Int(token) => u64::try_from(*token).ok().map(FencingToken::new),
        Value::BulkString(digits) => parse_token(digits),
        _ => None,
    }
}

/// The value, unless it is a refusal.
pub(super) fn check_reply(value: Value, user: Option<&str>) -> Result<Value> {
    match value {
        Value::ServerError(error) => Err(Rejection::of(&error).into_error(user)),
        value => Ok(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(code: &str, detail: &str) -> Error {
        Rejection { code: code.into(), detail: detail.into() }.into_error(Some("al\nice"))
    }

    #[test]
    fn rejections_have_the_right_kind_and_advice() {
        for code in ["LOADING", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN", "BUSY", "READONLY", "NOREPLICAS"] {
            assert_eq!(rejection(code, "x").kind(), ErrorKind::Unavailable, "{code}");
        }
        for code in ["OOM", "NOAUTH", "WRONGPASS", "NOPERM", "WRONGTYPE", "MISCONF", "ERR", "WITHDRAWN"] {
            assert_eq!(rejection(code, "x").kind(), ErrorKind::Rejected, "{code}");
        }
        assert_eq!(rejection("ERR", "max number of clients reached").kind(), ErrorKind::Unavailable);
        assert!(
            rejection("NOPERM", "no permissions to run the 'evalsha' command")
                .to_string()
                .contains("al\\u{a}ice")
        );
        assert!(
            rejection("NOPERM", "no permissions to run the 'evalsha' command")
                .to_string()
                .contains("evalsha")
        );
        assert!(rejection("WRONGTYPE", "").to_string().contains("Redisson"));
    }

    #[test]
    fn lock_values_are_classified_as_claim_newer_or_foreign() {
        let id = ClaimId::from_bytes([7; 16]);
        let ours = format!("lh1:{id}:42:{{\"host\":\"h\"}}");
        let LockValue::Claim { id: read, token, record } = LockValue::parse(ours.as_bytes()) else {
            panic!()
        };
        assert_eq!((read, token.get(), record.unwrap().host.as_str()), (id, 42, "h"));
        assert!(matches!(LockValue::parse(b"lh2:x"), LockValue::Newer(_)));
        assert!(matches!(LockValue::parse(b"lh23:x"), LockValue::Newer(_)));
        for foreign in [&b""[..], b"lh", b"lh:", b"lhx:1", b"lh1:", b"lh1:zz", b"2d1f", b"\xff\x00"] {
            assert!(matches!(LockValue::parse(foreign), LockValue::Foreign(_)), "{foreign:?}");
        }
        let broken = format!("lh1:{id}:x:{{}}");
        assert!(matches!(LockValue::parse(broken.as_bytes()), LockValue::Foreign(_)));
        let LockValue::Foreign(shown) = LockValue::parse(&[b'\n'; 1000]) else { panic!() };
        assert_eq!(shown, "\\u{a}".repeat(64));
    }
}
