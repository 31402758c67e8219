//! The public API.

pub mod blocking;
pub(crate) mod connect;
pub(crate) mod default_limits;
pub(crate) mod election;
pub(crate) mod first_loss;
pub(crate) mod grace;
pub(crate) mod guard;
pub(crate) mod incident;
pub mod keyed;
pub(crate) mod locks;
pub(crate) mod mutex;
pub(crate) mod options;
pub(crate) mod run;
pub(crate) mod rw_lock;
pub(crate) mod semaphore;
pub(crate) mod set;
mod spawn;
pub(crate) mod stop;
mod striped;
mod take_over;
pub(crate) mod url;
mod waiting;
