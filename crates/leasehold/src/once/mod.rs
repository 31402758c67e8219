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
//! Something has to make that call. In a service, [`Mutex::run_on_schedule`](crate::Mutex::run_on_schedule) does so
//! at each tick.

mod blocking;
mod format;
pub(crate) mod internal;
mod manage;
mod rules;
mod run;
mod schedule;
mod scheduler;

pub use format::history::{Entry, History, State};
pub use format::orders::Pause;
pub use format::record::Run;
pub use manage::fleet::{DamagedJob, JobList};
pub use manage::outlook::{Outlook, TickState};
pub use rules::status::{JobState, JobStatus};
pub use run::Outcome;
pub use run::begin::{Begun, SLOT_METADATA};
pub use run::log::RunLog;
pub use run::past_run::PastRun;
pub use run::pending::{PendingRun, Recorded};
pub use run::turn::Turn;
pub use schedule::Schedule;
pub use schedule::period::{DAY, MONTH, WEEK, YEAR, named_period};
