//! Reading the states of one job, or of all.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::api::locks::Locks;
use crate::clock::task::{join_all, shielded};
use crate::once::format::card::Card;
use crate::once::format::history::{History, State};
use crate::once::format::orders::Orders;
use crate::once::rules::status::{JobStatus, assess};
use crate::once::run::log::RETENTION;
use crate::store::note::{self, Reading};
use crate::types::{
    CARD_KIND, Error, HISTORY_KIND, JOB_KINDS, NOTE_PREFIX, Name, ORDERS_KIND, Record, Result, note_prefix,
};

/// How many jobs are looked at more closely at a time.
const CONCURRENCY: usize = 64;
const HOLDER_IN_DOUBT: &str = "the store is in a grace period or lacks a node, so a run that has crashed can \
                               show as running";

/// The jobs of a store.
///
/// ```
/// let locks = leasehold::blocking::connect("memory:")?;
/// for job in locks.jobs()?.jobs.iter().filter(|job| job.is_trouble()) {
///     println!("{} is {}", job.name, job.state);
/// }
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobList {
    /// [Trouble](JobStatus::is_trouble) first, and then by state and name.
    pub jobs: Vec<JobStatus>,
    /// The jobs whose state is unknown, by name. They are not in `jobs`.
    pub damaged: Vec<DamagedJob>,
    /// Why jobs or runs may be missing, if the store gives reason to think so.
    pub incomplete: Option<String>,
}

/// A job with a note that cannot be read.
///
/// ```
/// for job in leasehold::blocking::connect("memory:")?.jobs()?.damaged {
///     eprintln!("{}: {}", job.name, job.problem);
/// }
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamagedJob {
    /// Its lock.
    pub name: Name,
    /// Such as `its history cannot be read`.
    pub problem: String,
}

/// The notes of one job.
#[derive(Default)]
struct Notes {
    history: Option<History>,
    card: Option<Card>,
    orders: Option<Box<Orders>>,
    damaged: Option<&'static str>,
    read_at: Option<SystemTime>,
}

impl Notes {
    fn add(&mut self, kind: &str, reading: &Reading, now: SystemTime) {
        let (record, now) = (reading.record(), *self.read_at.insert(now));
        let (part, is_whole) = match kind {
            HISTORY_KIND => {
                self.history = record.map(|record| History::decode(record, now));
                ("history", self.history.as_ref().is_none_or(|history| history.is_whole))
            }
            CARD_KIND => {
                self.card = record.and_then(Card::decode);
                ("schedule", self.card.is_some() || record.is_none())
            }
            ORDERS_KIND => {
                self.orders = Orders::of(reading).ok().map(Box::new);
                ("pause", self.orders.is_some())
            }
            _ => return,
        };
        if reading.is_damaged || !is_whole {
            self.damaged = Some(part);
        }
    }
}

impl Locks {
    /// Lists the jobs that [run once](crate::once) or are [recorded](crate::Mutex::run_recorded), with their states.
    /// It needs no right to write. On Redis it reads an index, which can lack a job until its next run.
    ///
    /// # Errors
    /// Any store error.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    ///
    /// # Round trips
    /// Three listings, in pages of up to 2,500 jobs, and four requests for each job whose last run has no end.
    pub async fn jobs(&self) -> Result<JobList> {
        self.find_jobs(b"", false).await
    }

    /// Like [`jobs`](Self::jobs), for the names that start with `prefix`. With `scan`, it reads all
    /// [`notes`](Self::notes) instead of an index, which can be slow.
    ///
    /// # Errors
    /// Any store error.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    pub async fn find_jobs(&self, prefix: &[u8], scan: bool) -> Result<JobList> {
        let mut found = BTreeMap::<Name, Box<Notes>>::new();
        let listings = if scan {
            vec![NOTE_PREFIX.to_vec()]
        } else {
            JOB_KINDS.map(|kind| note_prefix(kind, prefix)).into()
        };
        for listing in listings {
            let mut add = |name: Name, kind: String, reading: Reading| {
                if JOB_KINDS.contains(&&*kind) && name.as_bytes().starts_with(prefix) {
                    found.entry(name).or_default().add(&kind, &reading, self.time_of(&reading));
                }
            };
            shielded(note::visit(&**self.keeper().store(), listing, &mut add)).await?;
        }
        let lacks_history =
            found.values().any(|it| it.card.as_ref().is_some_and(Card::has_run) && it.history.is_none());
        let incomplete = self.doubt(lacks_history, scan).map(String::from);
        let mut list = JobList { jobs: Vec::with_capacity(found.len()), damaged: Vec::new(), incomplete };
        let mut found = found.into_iter();
        while found.len() > 0 {
            let some: Vec<_> =
                found.by_ref().take(CONCURRENCY).map(|(name, notes)| self.status(name, *notes)).collect();
            for status in join_all(some).await {
                match status? {
                    Ok(job) => list.jobs.extend(job),
                    Err(damaged) => list.damaged.push(damaged),
                }
            }
        }
        if list.jobs.iter().any(|job| job.history.is_in_doubt) {
            list.incomplete.get_or_insert_with(|| HOLDER_IN_DOUBT.into());
        }
        list.jobs.sort_by_key(|job| (!job.is_trouble(), job.state));
        Ok(list)
    }

    /// The state of the job `name`, or `None` if the store knows no such job. Nothing is listed.
    ///
    /// # Errors
    /// `Invalid` for an invalid name, `Rejected` if the job is [damaged](DamagedJob), or any store error.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    pub async fn job(&self, name: impl AsRef<[u8]>) -> Result<Option<JobStatus>> {
        let (name, mut notes) = (Name::new(name)?, Notes::default());
        for kind in JOB_KINDS {
            let reading = self.reading(kind, &name).await?;
            notes.add(kind, &reading, self.time_of(&reading));
        }
        let status = self.status(name, notes).await?;
        status.map_err(|damaged| Error::rejected(damaged.problem).for_name(&damaged.name))
    }

    fn doubt(&self, lacks_history: bool, is_scan: bool) -> Option<&'static str> {
        let store = self.guarantees();
        if store.is_replica {
            Some("the server is a replica, which can be far behind; connect to the primary")
        } else if is_scan && !store.lists_all_notes {
            Some("a scan through a proxy may not reach every shard")
        } else if store.may_evict_any {
            Some("the store may evict any key; set maxmemory-policy noeviction")
        } else if store.may_evict && lacks_history {
            Some("the store seems to have evicted histories; set maxmemory-policy noeviction")
        } else if store.most_note_ttl() < RETENTION {
            Some("this store cannot remember a silent job for 35 days")
        } else {
            None
        }
    }

    async fn status(&self, name: Name, notes: Notes) -> Result<Result<Option<JobStatus>, DamagedJob>> {
        let Notes { history, card, orders, damaged, read_at, .. } = notes;
        if let Some(part) = damaged {
            return Ok(Err(DamagedJob { name, problem: format!("its {part} cannot be read") }));
        }
        let orders = orders.unwrap_or_default();
        let mut history =
            history.unwrap_or_else(|| History::decode(&Record::default(), read_at.unwrap_or(UNIX_EPOCH)));
        let card = card.or_else(|| Card::of_record_kind(history.record_kind.as_ref()?));
        let last = history.runs().first();
        if card.is_none() && last.is_none() && orders.current(history.read_at).is_none() {
            return Ok(Ok(None));
        }
        let schedule = match card.as_ref().and_then(|card| Some(card.schedule.as_ref()?.restore())) {
            Some(Err(error)) => {
                return Ok(Err(DamagedJob {
                    name,
                    problem: format!("its schedule cannot be read: {error}"),
                }));
            }
            schedule => schedule.transpose()?,
        };
        let is_behind = card.as_ref().is_some_and(|card| last.map_or(0, |run| run.token.get()) < card.token);
        if is_behind || last.is_some_and(|run| matches!(run.state, State::Running | State::Lost)) {
            // Only the lock and the record tell what became of the last run.
            history = Box::pin(self.read_history(name.clone(), card.as_ref())).await?;
        } else {
            history.settle(None);
        }
        Ok(Ok(Some(assess(name, history, card.as_ref(), schedule.as_ref(), &orders))))
    }
}
