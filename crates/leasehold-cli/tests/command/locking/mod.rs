//! Taking, waiting for, passing on and breaking locks.

mod ask;
mod breaking;
mod campaign;
mod handles;
pub(super) mod hold;
mod limits;
mod max_queue;
mod modes;
mod permits;
mod repairs;
mod run;
mod scripts;
mod starvation;
mod waiting;
