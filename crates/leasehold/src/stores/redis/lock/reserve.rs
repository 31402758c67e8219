//! Keeps readers and permit holders from starving a claim that has to poll.

use std::sync::Arc;
use std::time::Duration;

use redis::RedisWrite;

use crate::clock::Instant;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::format::keys::Keys;
use crate::stores::redis::format::script;
use crate::types::{Holder, Mode};

/// Longer than any delay of the default retry policy. A claim that gives up delays others by this much.
const RESERVATION_TTL: Duration = Duration::from_secs(1);

/// Whether overlapping holders could keep a claim of `mode` out forever. `holder` is only one of them, so there
/// may be others with fewer permits.
pub(crate) fn can_starve(holder: &Holder, mode: Mode) -> bool {
    !holder.mode.is_exclusive() && (holder.mode != mode || mode.permits() > 1)
}

/// Reserves the next grant for `mode`. A failure costs only fairness, and the next poll tries again.
pub(crate) async fn reserve(
    connection: &Arc<Connection>,
    keys: &Keys<'_>,
    mode: Mode,
    asking: bool,
    deadline: Instant,
) {
    let call = |by| {
        let mut call = script::RESERVE.call(by, 2, 2, 2 * keys.max_len() + 32);
        keys.add_lock_and_fence(&mut call);
        call.write_arg(mode.encode().as_bytes());
        call.write_arg_fmt(RESERVATION_TTL.as_millis());
        call
    };
    let _ = connection.eval(asking, deadline, call).await;
}
