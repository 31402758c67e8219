//! Carries out what the agenda decides, and tells it the time, the replies and the signals.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use leasehold::clock::{self, Instant};
use leasehold::store::Name;
use tokio::sync::broadcast;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::agenda::{Action, Agenda, Ending, Fault, Reply, Step};
use super::audit::Audit;
use super::call::{self, Order};
use super::crontab::Source;
use super::job::Job;
use super::output::Log;
use super::store::Store;
use crate::child::{self, Request, Requests};
use crate::exit::Failure;
use crate::output::text::{self, escaped};

/// How often an idle runner reads the store's clock, and so how long a step of that clock can go unnoticed.
const CLOCK_INTERVAL: Duration = Duration::from_secs(20);
/// Of more signals at once, the jobs miss the oldest.
const MAX_PENDING_SIGNALS: usize = 16;

#[derive(Debug)]
pub(super) struct Options {
    pub(super) catch_up: Duration,
    pub(super) passthrough_logs: bool,
    /// For every job, unless the file sets them.
    pub(super) variables: Vec<(String, String)>,
}

/// Returns when it has been told to stop, and no job is running.
pub(super) async fn run(
    url: &str,
    source: Source,
    jobs: Vec<Arc<Job>>,
    options: Options,
) -> Result<(), Failure> {
    let requests = Requests::listen()?;
    let log = Log::start()?;
    let served = serve(url, source, jobs, options, requests, &log).await;
    log.flush();
    served
}

async fn serve(
    url: &str,
    source: Source,
    jobs: Vec<Arc<Job>>,
    options: Options,
    mut requests: Requests,
    log: &Log,
) -> Result<(), Failure> {
    announce(url, &source, jobs.len(), log)?;
    // Any lock tells the time, but the store's user may be allowed only those of its jobs.
    let clock_lock = match jobs.first() {
        Some(job) => job.name.clone(),
        None => Name::new("cron").map_err(Failure::usage)?,
    };
    // Each version of the file, and when it was read. A tick that comes while the store is down is owed.
    let mut loads = vec![(clock::now(), jobs)];
    let was_down = AtomicBool::new(false);
    let mut opening = pin!(Store::open(url, &clock_lock, &was_down, log));
    let store = loop {
        tokio::select! {
            biased;
            request = requests.next() => match request {
                Request::Reload => loads.extend(reload(&source, log).map(|jobs| (clock::now(), jobs))),
                Request::Stop(_) => {
                    log.line("stopping; no tick has run here, because the store was never reached");
                    return Ok(());
                }
            },
            store = &mut opening => break store?,
        }
    };
    let (sender, mut replies) = unbounded_channel();
    let mut runner = Runner {
        url: url.into(),
        variables: options.variables,
        source,
        passthrough_logs: options.passthrough_logs,
        agenda: Agenda::new(options.catch_up),
        store,
        replies: sender,
        signals: broadcast::Sender::new(MAX_PENDING_SIGNALS),
        log: log.clone(),
    };
    if was_down.load(Relaxed) {
        runner.agenda.on_outage(runner.store.now());
    }
    for (read_at, jobs) in loads {
        runner.agenda.load(&jobs, runner.store.now() - clock::now().since(read_at));
    }
    let mut upkeep = pin!(runner.upkeep(Audit::default(), clock_lock.clone()));
    while let Some(wake_at) = runner.act() {
        tokio::select! {
            biased;
            request = requests.next() => runner.obey(request),
            audit = &mut upkeep => upkeep.set(runner.upkeep(audit, clock_lock.clone())),
            Some((name, reply)) = replies.recv() => {
                runner.agenda.on_reply(&name, reply, runner.store.now());
                while let Ok((name, reply)) = replies.try_recv() {
                    runner.agenda.on_reply(&name, reply, runner.store.now());
                }
            }
            () = clock::sleep_until(wake_at) => {}
        }
    }
    Ok(())
}

fn announce(url: &str, source: &Source, jobs: usize, log: &Log) -> leasehold::Result<()> {
    let location = escaped(&leasehold::internal::describe_url(url)?);
    log.line(&format!("running {} from {}, with the store {location}", count(jobs), source.name()));
    Ok(())
}

/// `None` if the file is wrong.
fn reload(source: &Source, log: &Log) -> Option<Vec<Arc<Job>>> {
    match source.read_again() {
        Ok(crontab) => {
            crontab.warnings.iter().for_each(|warning| log.line(warning));
            log.line(&format!("reloaded {}, which has {}", source.name(), count(crontab.jobs.len())));
            Some(crontab.jobs)
        }
        Err(mistakes) => {
            for mistake in mistakes {
                log.line(&mistake);
            }
            log.line(&format!(
                "warning: {} was not reloaded, so its previous version stays in effect",
                source.name()
            ));
            None
        }
    }
}

fn count(jobs: usize) -> String {
    if jobs == 1 { "1 job".into() } else { format!("{jobs} jobs") }
}

struct Runner {
    url: String,
    variables: Vec<(String, String)>,
    source: Source,
    passthrough_logs: bool,
    agenda: Agenda,
    store: Store,
    replies: UnboundedSender<(Name, Reply)>,
    /// To the running jobs.
    signals: broadcast::Sender<u8>,
    log: Log,
}

impl Runner {
    /// Restores lost schedules, and reads the store's clock after a while. An outage is reported by the jobs that it
    /// delays.
    fn upkeep(&self, mut audit: Audit, clock_lock: Name) -> impl Future<Output = Audit> + use<> {
        let (store, jobs, log) = (self.store.clone(), self.agenda.declared(), self.log.clone());
        async move {
            audit.round(&store, &jobs, &log).await;
            clock::sleep(CLOCK_INTERVAL).await;
            let _ = store.show(&clock_lock).await;
            audit
        }
    }

    /// Does what is due. Returns when to act again, or `None` if it is time to exit.
    fn act(&mut self) -> Option<Instant> {
        for action in self.agenda.poll(self.store.now()) {
            self.perform(action);
        }
        if self.agenda.is_stopping() && self.agenda.running().next().is_none() {
            return None;
        }
        let rest = |at: SystemTime| at.duration_since(self.store.now()).unwrap_or_default();
        Some(self.agenda.wake_at().map_or(Instant::FAR, |at| clock::now().plus(rest(at))))
    }

    fn perform(&self, Action { job, step }: Action) {
        let (store, replies, name) = (self.store.clone(), self.replies.clone(), job.name.clone());
        let reply = move |reply| drop(replies.send((name.clone(), reply)));
        let cause = |error| Fault::of(&error);
        match step {
            Step::Log(note) => self.log.line(&note.text(&job)),
            Step::Declare(tick) => spawn(async move {
                if let Err(error) = Box::pin(store.declare(&job)).await {
                    return reply(Reply::Declared(Err(cause(error))));
                }
                reply(Reply::Stored);
                reply(Reply::Declared(Box::pin(store.survey(&job, tick)).await.map_err(cause)));
            }),
            Step::Survey(tick) => spawn(async move {
                reply(Reply::Declared(Box::pin(store.survey(&job, tick)).await.map_err(cause)));
            }),
            Step::Look(tick) => spawn(async move {
                reply(Reply::Looked(Box::pin(store.look(&job, tick)).await.map_err(cause)));
            }),
            Step::Call(tick) => {
                let order = Order::new(&self.url, &self.variables, &job, tick, self.passthrough_logs);
                let (signals, log) = (self.signals.subscribe(), self.log.clone());
                spawn(async move {
                    let ending = call::attend(order, signals, &log, || reply(Reply::Started)).await;
                    reply(Reply::Ended(ending.unwrap_or_else(|error| {
                        log.line(&format!("{}: {}", job.name, child::cannot_start(&error)));
                        Ending::Unfinished
                    })));
                });
            }
        }
    }

    fn obey(&mut self, request: Request) {
        match request {
            Request::Reload if self.agenda.is_stopping() => {}
            Request::Reload => {
                if let Some(jobs) = reload(&self.source, &self.log) {
                    self.agenda.load(&jobs, self.store.now());
                }
            }
            Request::Stop(number) if self.agenda.is_stopping() => {
                self.log.line(&format!(
                    "forwarding {} to {}",
                    child::signal_name(number.into()),
                    self.running()
                ));
                let _ = self.signals.send(number);
            }
            Request::Stop(_) => {
                self.agenda.stop(self.store.now());
                let _ = self.signals.send(child::WITHDRAW);
                self.log.line(&match self.running().as_str() {
                    "" => "stopping".into(),
                    names => format!("stopping after the end of {names}; signal again to interrupt them"),
                });
            }
        }
    }

    fn running(&self) -> String {
        text::names(&self.agenda.running().cloned().collect::<Vec<_>>())
    }
}

fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task);
}
