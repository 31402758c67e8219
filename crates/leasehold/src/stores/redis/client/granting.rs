//! The scripts that can grant a lock. They are private to this folder, so that every operation has to send them
//! through [`Admitted`](super::admission::Admitted).

use crate::stores::redis::format::keys::Variant;
use crate::stores::redis::format::script::{Variants, joined};

pub(super) static ACQUIRE: Variants = Variants::new(joined!("acquire"));
pub(super) static WITHDRAW: Variants = Variants::new(joined!("withdraw"));
pub(super) static REFRESH: Variants = Variants::new(joined!("refresh"));
pub(super) static REVOKE: Variants = Variants::new(joined!("revoke"));

/// The text of the script that acquires locks, for tests.
#[doc(hidden)]
pub fn acquire_script() -> &'static str {
    ACQUIRE.using(Variant::Server).body()
}
