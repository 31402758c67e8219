//! Fuzz checks of slot maps and redirects.

use redis::Value;

use super::map::{Redirect, SlotMap};
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::config::address::Endpoint;
use crate::stores::redis::format::keys::SLOTS;

/// Reads `reply` as a slot map, and its parts as redirects.
pub(in crate::stores::redis) fn check_routing(reply: &Value) {
    let asked = Endpoint { host: "asked".into(), port: 1 };
    if let Some(map) = SlotMap::parse(reply, &asked) {
        for (master, first) in map.masters() {
            assert_ne!(master.host, "");
            assert_eq!(map.owner(first), Some(&master));
            assert_eq!(map.channel_slot(&master, Some(first)), Some(first));
        }
    }
    for part in reply.as_sequence().unwrap_or_default() {
        let Value::ServerError(error) = part else { continue };
        match Redirect::of(&Rejection::of(error).into_error(None), &asked) {
            Some(Redirect::Moved(slot, to)) => {
                assert!(slot < SLOTS && !to.host.is_empty());
                let mut map = SlotMap::default();
                map.assign(slot, to.clone());
                assert_eq!(map.owner(slot), Some(&to));
            }
            Some(Redirect::Ask(to)) => assert_ne!(to.host, ""),
            Some(Redirect::TryAgain | Redirect::Down) | None => {}
        }
    }
}
