//! The boot-time clock that all processes of this machine share, and the id of the current boot.

use std::time::Duration;

use crate::clock;
use crate::stores::sqlite::platform;
use crate::types::Result;

#[derive(Clone, Debug)]
pub(crate) struct Boot {
    id: [u8; 16],
    /// Microseconds that a container's time namespace adds to the clock.
    offset: i64,
}

impl Boot {
    pub(crate) fn read() -> Result<Self> {
        Ok(Self { id: platform::boot_id()?, offset: platform::clock_offset() })
    }

    pub(crate) fn id(&self) -> &[u8; 16] {
        &self.id
    }

    /// Microseconds since the machine booted, the same in every container.
    pub(crate) fn now(&self) -> i64 {
        micros(clock::now().after_boot()).saturating_sub(self.offset)
    }

    /// The wall clock, in microseconds, at which the machine booted.
    pub(crate) fn began(&self) -> i64 {
        micros(clock::wall()).saturating_sub(self.now())
    }
}

pub(crate) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX)
}
