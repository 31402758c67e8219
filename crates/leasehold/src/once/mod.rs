//! Runs a job once per period, however many processes start it. Needs the feature `once`.
//!
//! A lock keeps two runs from overlapping. [`Mutex::run_once`](crate::Mutex::run_once) also keeps the second
//! from repeating the work: the first records its result in the store while it holds the lock, and later
//! holders look for that record. The command's `--cron` and `--once-per` use the same records.
//! [`Locks::history`](crate::Locks::history) tells how the last runs ended, and
//! [`Locks::jobs`](crate::Locks::jobs) how all jobs are doing.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> anyhow::Result<()> {
//! # async fn send_report() -> anyhow::Result<()> { Ok(()) }
//! use leasehold::once::{self, Schedule};
//!
//! let locks = leasehold::connect("memory:").await?;
//! let daily = Schedule::every(once::DAY)?.time_zone("Europe/Berlin")?;
//! locks.mutex("report").run_once(&daily, async |_held| send_report().await).await?.into_result()?;
//! # Ok(()) }
//! ```
//!
//! Something has to make that call. The manual's guide to Rust has a loop that does so at each tick of a
//! cron line.

mod admin;
mod begin;
mod blocking;
mod card;
mod control;
mod cron;
mod deadline;
mod declare;
mod findings;
mod fleet;
mod history;
pub(crate) mod internal;
mod job;
mod limits;
mod log;
mod misfit;
mod orders;
mod outlook;
mod past;
mod pending;
mod period;
mod record;
mod run;
mod schedule;
mod situation;
mod slot;
mod status;
mod stop;
mod tick;
mod turn;
mod verdict;
mod zone;

pub use begin::{Begun, SLOT_METADATA};
pub use fleet::{DamagedJob, JobList};
pub use history::{Entry, History, State};
pub use log::RunLog;
pub use orders::Pause;
pub use outlook::{Outlook, TickState};
pub use past::PastRun;
pub use pending::{PendingRun, Recorded};
pub use period::{DAY, MONTH, WEEK, YEAR, named_period};
pub use record::Run;
pub use run::Outcome;
pub use schedule::Schedule;
pub use status::{JobState, JobStatus};
pub use turn::Turn;
