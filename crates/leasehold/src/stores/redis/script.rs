//! The Lua scripts. Each is called by digest, and sent in full if the server has not cached it.

use redis::{Cmd, RedisWrite};

use super::keys::Variant;
use crate::types::FirstUse;

/// A script and its digest.
#[derive(Debug)]
pub(super) struct Script {
    /// Joined on first use, so that the variants of a script share their text in the binary.
    parts: &'static [&'static str],
    body: FirstUse<String>,
    digest: FirstUse<String>,
}

/// A script for each [`Variant`].
#[derive(Debug)]
pub(super) struct Variants {
    on_server: Script,
    /// Takes the clock key as its last argument. A declared key that is missing would hold up calls in a migrating
    /// slot.
    in_cluster: Script,
    /// Takes the clock key and the length of the grace as its last arguments.
    with_grace: Script,
}

impl Variants {
    /// The call of this script must end with [`Variant::add_to`].
    pub(super) fn using(&self, variant: Variant) -> &Script {
        match variant {
            Variant::Server => &self.on_server,
            Variant::Slot(_) => &self.in_cluster,
            Variant::Grace(..) => &self.with_grace,
        }
    }
}

/// Joins Lua files. Those in `(name: ..)` define the function `name`, and run only when it is first called,
/// because Redis creates all functions of a script anew in every call.
macro_rules! lua {
    ($file:literal) => { include_str!(concat!($file, ".lua")) };
    (($name:ident: $($part:tt)+)) => {
        concat!(
            "local function ", stringify!($name), "(...)\n",
            $(lua!($part),)+
            "return ", stringify!($name), "(...)\nend\n",
        )
    };
}

const ON_SERVER: &str = "local CLOCK, GRACE_MS = 'leasehold:clock'\n";
const IN_CLUSTER: &str = "local CLOCK, GRACE_MS = table.remove(ARGV)\n";
const WITH_GRACE: &str =
    "local GRACE_MS = table.remove(ARGV)\nlocal CLOCK, ONLY_LOOKS = table.remove(ARGV)\n";
const LOOKING: &str = "ONLY_LOOKS = true\n";

macro_rules! script {
    ($name:ident: $([$head:ident])? $first:literal $($part:tt)*) => {
        pub(super) static $name: Script = Script::new(&[$($head,)? lua!($first), $(lua!($part)),*]);
    };
}

/// The files in brackets are only for a store with a grace period.
macro_rules! variants {
    ($name:ident: $($first:literal)* [$($grace:literal)+] $($part:tt)+) => {
        pub(super) static $name: Variants = Variants {
            on_server: Script::new(&[ON_SERVER, $(lua!($first),)* $(lua!($part)),+]),
            in_cluster: Script::new(&[IN_CLUSTER, $(lua!($first),)* $(lua!($part)),+]),
            with_grace: Script::new(&[WITH_GRACE, $(lua!($first),)* $(lua!($grace),)+ $(lua!($part)),+]),
        };
    };
}

variants!(ACQUIRE: ["grace/period" "grace/refuse"]
    "lifetimes" "acquire_plain" "format" "master" "group" "tokens"
    (queue_of: "queue/state" "queue/fence" "queue/permissions" "queue/older_layout" "queue/front"
        "queue/hand_off" "queue/admit" "queue/join")
    (join_plainly: "queue_plain" "join_plain") "reservation" "acquire");
variants!(RELEASE: "lifetimes" "release_plain" "format" ["grace/period" "grace/dissolve_queues"]
    "group" "tokens"
    (queue_of: "queue/state" "queue/fence" "queue/permissions" "queue/older_layout" "queue/front"
        "queue/hand_off" "queue/admit" "queue/tombstone")
    (hand_off_plainly: "queue_plain" "hand_off_plain") "release");
variants!(REFRESH: ["grace/period" "grace/refuse"] "lifetimes" "format" "master" "group"
    (queue_of: "tokens" "queue/state" "queue/fence" "queue/permissions" "queue/older_layout" "queue/front"
        "queue/hand_off" "queue/admit" "queue/heartbeat")
    "refresh");
variants!(REVOKE: ["grace/period" "grace/refuse"] "lifetimes" "format" "group" "tokens" "revoke");
script!(INSPECT: "format" "group" (queue_of: "queue/state" "queue/permissions" "queue/view") "inspect");
script!(RESERVE: "format" "reservation" "reserve");
script!(RENEW: "format" "master" "group" "renew");
// It starts the grace as soon as a holder reaches a promoted replica, and not only with the first claim.
script!(RENEW_WITH_GRACE: [WITH_GRACE] "grace/period" "format" "master" "group" "renew");
script!(RECLAIM: [WITH_GRACE] "grace/period" "lifetimes" "format" "group" "grace/reclaim");
script!(START_GRACE: [WITH_GRACE] "grace/period" "grace/read");
pub(super) static READ_GRACE: Script =
    Script::new(&[WITH_GRACE, LOOKING, lua!("grace/period"), lua!("grace/read")]);
script!(INDEX: "index");
script!(JOB_INDEX: "job_index");
script!(ANNOUNCE: "announce");
script!(LIST: "list");
script!(REPLICATE: "replicate");
script!(REPLICATE_MEMBER: "format" "group" "replicate_member" "replicate");
script!(FENCED_SET: "fenced_set");

/// The text of the script that releases locks, for tests and benchmarks that call it themselves.
#[doc(hidden)]
pub fn release_script() -> &'static str {
    RELEASE.on_server.body()
}

/// The same for the script that acquires them.
#[doc(hidden)]
pub fn acquire_script() -> &'static str {
    ACQUIRE.on_server.body()
}

/// The reply of [`RENEW`] and [`REPLICATE`] if the claim no longer holds the lock.
pub(super) const LOST: i64 = -2;

/// How a command refers to a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScriptRef {
    /// `EVALSHA`.
    Digest,
    /// `EVAL`, which also caches the script.
    Text,
}

impl Script {
    const fn new(parts: &'static [&'static str]) -> Self {
        Self { parts, body: FirstUse::new(), digest: FirstUse::new() }
    }

    fn body(&self) -> &str {
        self.body.get_or_init(|| self.parts.concat())
    }

    /// Starts a command, reserving room for its keys and arguments.
    pub(super) fn call(&self, by: ScriptRef, keys: usize, arguments: usize, bytes: usize) -> Cmd {
        self.call_as(false, by, keys, arguments, bytes)
    }

    /// Like [`call`](Self::call). A read-only call needs no right to write its keys, but Redis 7.
    pub(super) fn call_as(
        &self,
        is_read_only: bool,
        by: ScriptRef,
        keys: usize,
        arguments: usize,
        bytes: usize,
    ) -> Cmd {
        let (verb, script): (&[u8], &str) = match by {
            ScriptRef::Digest => (
                if is_read_only { b"EVALSHA_RO" } else { b"EVALSHA" },
                self.digest.get_or_init(|| redis::Script::new(self.body()).get_hash().to_owned()),
            ),
            ScriptRef::Text => (if is_read_only { b"EVAL_RO" } else { b"EVAL" }, self.body()),
        };
        let mut call = Cmd::with_capacity(3 + keys + arguments, script.len() + bytes + 16);
        call.write_arg(verb);
        call.write_arg(script.as_bytes());
        call.write_arg_fmt(keys);
        call
    }
}
