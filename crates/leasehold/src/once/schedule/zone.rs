//! Finding a time zone by its name, and the name by which other hosts can find it.

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::types::{Error, Result};

/// In January and July 2025. Databases of different ages agree on the past.
const WINTER_AND_SUMMER: [i64; 2] = [1_736_899_200, 1_752_537_600];

/// The zone of this name, or the host's for `local`.
pub(crate) fn find(name: &str) -> Result<TimeZone> {
    if name.eq_ignore_ascii_case("local") {
        return local();
    }
    named(name).ok_or_else(|| {
        Error::invalid("unknown time zone; expected a name such as Europe/Berlin, UTC or local")
    })
}

/// The zone's name, unless that means other offsets on other hosts.
///
/// In a container, `/etc/localtime` is usually a link to `Etc/UTC`. Mounting the host's file over it follows the link,
/// so the system's `Etc/UTC` then has the offsets of the host.
pub(crate) fn true_name(zone: &TimeZone) -> Option<&str> {
    let name = zone.iana_name()?;
    let Some(bundled) = bundled(name) else { return Some(name) };
    let mut moments = WINTER_AND_SUMMER.into_iter().flat_map(Timestamp::from_second);
    moments.all(|moment| zone.to_offset(moment) == bundled.to_offset(moment)).then_some(name)
}

/// The system's zones come first, because they get updates.
fn named(name: &str) -> Option<TimeZone> {
    let of_system = TimeZone::get(name).ok().filter(|zone| true_name(zone).is_some());
    of_system.or_else(|| bundled(name))
}

fn bundled(name: &str) -> Option<TimeZone> {
    TimeZoneDatabase::bundled().get(name).ok()
}

fn local() -> Result<TimeZone> {
    if let Ok(zone) = TimeZone::try_system() {
        return Ok(zone);
    }
    let zone = match std::env::var_os("TZ") {
        Some(name) => name.to_str().and_then(|name| bundled(name.trim_start_matches(':'))),
        // Many containers set no zone, which means UTC.
        None => (!std::path::Path::new("/etc/localtime").exists()).then_some(TimeZone::UTC),
    };
    zone.ok_or_else(|| {
        Error::invalid("TZ or /etc/localtime names an unknown zone; specify one, such as Europe/Berlin")
    })
}
